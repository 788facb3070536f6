"""A DNS name with several loopback addresses, some of which do not work."""

import socket
import threading
from contextlib import contextmanager, suppress

from shardraft.errors import ErrorCode
from shardraft.wire.hello import HelloRefused, HelloReply, encode_hello_reply

NAME = "store.test"
REFUSAL = HelloReply(error=HelloRefused(ErrorCode.OVERLOADED, "this host is full"))


def resolve_name_to(monkeypatch, *addresses):
    real = socket.getaddrinfo

    def resolve(host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        is_ours = host in (NAME, NAME.encode()) and not flags & socket.AI_NUMERICHOST
        hosts = addresses if is_ours else [host]
        return [row for each in hosts for row in real(each, port, family, type, proto, flags)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@contextmanager
def closed(address, port):
    """Refuse TCP connections."""
    with socket.socket() as bound:
        # An earlier test's connection may still have this address and port, in TIME_WAIT.
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((address, port))
        yield bound


def silent(address, port):
    """Accept TCP connections without answering, as the kernel does for a host that hangs."""
    return socket.create_server((address, port))


@contextmanager
def answering(address, port, reply):
    """Send ``reply`` to each hello, and then close the connection."""

    def serve():
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection, suppress(OSError):
                    connection.recv(4096)
                    connection.sendall(encode_hello_reply(reply))

    with socket.create_server((address, port)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        try:
            yield listener
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def refusing(address, port):
    return answering(address, port, REFUSAL)
