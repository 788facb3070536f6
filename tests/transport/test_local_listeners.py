"""Who may connect to the Unix socket of a local store."""

import os
import socket

import pytest
import trio

from shardraft.platform.unix_sockets import peer_uid
from shardraft.transport import local_listeners
from shardraft.transport.local_listeners import OwnerListener


def test_the_uid_of_a_peer_is_known():
    one, other = socket.socketpair()
    with one, other:
        assert peer_uid(one) == os.geteuid()


@pytest.mark.trio
async def test_another_account_is_disconnected(tmp_path, monkeypatch):
    uids, events = [os.geteuid() + 1, os.geteuid()], []
    monkeypatch.setattr(local_listeners, "peer_uid", lambda _: uids.pop(0))
    monkeypatch.chdir(tmp_path)
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind("socket")
        listening.listen()
        async with (
            OwnerListener(listening, events.append) as listener,
            await trio.open_unix_socket("socket") as stranger,
            await trio.open_unix_socket("socket") as owner,
            await listener.accept() as accepted,
        ):
            await accepted.send_all(b"!")
            assert (await stranger.receive_some(), await owner.receive_some()) == (b"", b"!")
    assert [event.remote for event in events] == [f"uid {os.geteuid() + 1}"]
