"""For hosts and learners, a DNS name works like the list of its addresses."""

from functools import partial
from random import Random

import pytest
import trio

from shardraft.config import Limits, TransportConfig
from shardraft.platform.names import NEXT_ADDRESS_SECONDS
from shardraft.transport.dialer import Dialer
from shardraft.transport.remote import Remote, any_answer
from shardraft.types import Endpoint
from shardraft.wire.hello import Hello, HelloReply, Role
from tests.addresses import NAME, answering, closed, refusing, resolve_name_to, silent
from tests.ports import reserve_port
from tests.transport.test_dialer import RecordingCaller

pytestmark = pytest.mark.trio


def host(number):
    return partial(answering, reply=HelloReply(version=Hello(role=Role.PEER).version_max, host=number))


class HangingUp(RecordingCaller):
    """A caller that records which host answered and closes the connection. As a ``Readers``, it reads nothing."""

    def connected(self, connection, reply):
        self.events.append(reply.host)
        connection.close()

    def ignore(self, *_):
        pass

    add = remove = disconnected = ignore


async def dial(monkeypatch, first, second, role=Role.PEER, attempts=1):
    """Return the hosts that a dialer reaches, and its log events. It does not want host 9, and never times out."""
    resolve_name_to(monkeypatch, "127.0.0.1", "127.0.0.2")
    caller, log_events, port = HangingUp(), [], reserve_port()
    with first("127.0.0.1", port), second("127.0.0.2", port):
        dialer = Dialer(
            Endpoint(NAME, port),
            lambda: Hello(role=role, host=5),
            caller,
            random=Random(1),
            limits=Limits(),
            timing=TransportConfig(connect_timeout_ms=3_600_000, handshake_timeout_ms=3_600_000),
            record=log_events.append,
            readers=caller,
            is_wanted=lambda reply: reply.host != 9,
        )
        for _ in range(attempts):
            await dialer.run_once()
    return caller.events, log_events


@pytest.mark.parametrize("broken", [silent, refusing, closed, host(9)])
@pytest.mark.linux
async def test_one_attempt_reaches_the_address_that_works(monkeypatch, broken):
    assert await dial(monkeypatch, broken, host(1)) == ([1], [])


@pytest.mark.linux
async def test_an_unwanted_host_is_passed_to_the_caller_if_no_other_answers(monkeypatch):
    assert await dial(monkeypatch, host(9), closed) == ([9], [])


@pytest.mark.linux
async def test_a_closed_port_does_not_hide_the_reason_for_a_refusal(monkeypatch):
    _, [refusal] = await dial(monkeypatch, closed, refusing)
    assert "this host is full" in refusal.text


@pytest.mark.linux
async def test_the_retries_of_a_learner_reach_every_parent(monkeypatch):
    reached, _ = await dial(monkeypatch, host(1), host(2), Role.LEARNER, attempts=12)
    assert set(reached) == {1, 2}


async def test_the_connect_timeout_applies_to_each_address(autojump_clock):
    """A learner tries its next parent only after this attempt has failed."""
    timing, addresses = TransportConfig(), [Endpoint("::1", 1), Endpoint("127.0.0.1", 1)]
    remote = Remote(Endpoint(NAME, 1), Limits(), timing, None, None, lambda _: trio.sleep_forever())
    with pytest.raises(trio.TooSlowError):
        await remote.ask_any(addresses, 0, None, any_answer)
    assert trio.current_time() == NEXT_ADDRESS_SECONDS + timing.connect_timeout_ms / 1000
