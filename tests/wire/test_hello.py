"""The hello and its reply: version negotiation, refusals, and rejection of other messages."""

from __future__ import annotations

import pytest

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.wire.client import encode_request
from shardraft.wire.hello import (
    HELLO_BYTES_MAX,
    MAGIC,
    Hello,
    HelloRefused,
    HelloReply,
    Role,
    choose_version,
    decode_hello,
    decode_hello_reply,
    encode_hello,
    encode_hello_reply,
)
from shardraft.wire.schema import load
from tests.wire.samples import HELLO, REQUESTS


@pytest.mark.parametrize(("lowest", "highest"), [(1, 1), (0, 1), (1, 9), (0, 65535)])
def test_the_highest_common_version_is_chosen(lowest: int, highest: int) -> None:
    assert choose_version(Hello(role=Role.CLIENT, version_min=lowest, version_max=highest)) == 1


@pytest.mark.parametrize(("lowest", "highest"), [(2, 9), (0, 0), (9, 2)])
def test_without_a_common_version_the_error_names_both_ranges(lowest: int, highest: int) -> None:
    hello = Hello(role=Role.CLIENT, version_min=lowest, version_max=highest)
    with pytest.raises(ProtocolError, match=f"versions 1 to 1, the other side {lowest} to {highest}") as raised:
        choose_version(hello)
    assert raised.value.code is ErrorCode.UNIMPLEMENTED


def test_a_hello_of_a_newer_version_is_decoded_so_that_it_can_be_refused() -> None:
    hello = Hello(role=Role.PEER, version_min=7, version_max=9)
    assert decode_hello(encode_hello(hello)) == hello


def test_a_hello_fits_within_hello_bytes_max() -> None:
    assert len(encode_hello(HELLO)) <= HELLO_BYTES_MAX


@pytest.mark.parametrize("foreign", [encode_request(request) for request in REQUESTS.values()])
def test_another_message_is_refused_as_a_hello(foreign: bytes) -> None:
    with pytest.raises(ProtocolError, match="not a hello") as raised:
        decode_hello(foreign)
    assert raised.value.code is ErrorCode.INVALID_ARGUMENT


def test_the_error_for_an_unknown_role_names_its_number() -> None:
    message = load("common").Hello.from_segments([encode_hello(HELLO)[8:]]).as_builder()
    message.role = 5
    with pytest.raises(ProtocolError, match="no role 5") as raised:
        decode_hello(message.to_bytes())
    assert raised.value.code is ErrorCode.UNIMPLEMENTED


def test_a_refusal_with_an_unknown_code_keeps_its_text() -> None:
    message = load("common").HelloReply.new_message(magic=MAGIC)
    message.error = 77
    message.text = "the moon is full"
    assert decode_hello_reply(message.to_bytes()).error == HelloRefused(ErrorCode.UNIMPLEMENTED, "the moon is full")


def test_a_long_refusal_text_is_truncated() -> None:
    refused = HelloRefused(ErrorCode.OVERLOADED, "x" * 5000)
    error = decode_hello_reply(encode_hello_reply(HelloReply(error=refused))).error
    assert error == HelloRefused(ErrorCode.OVERLOADED, "x" * 1024)


@pytest.mark.parametrize("foreign", [encode_hello(HELLO), encode_request(REQUESTS["status"])])
def test_another_message_is_refused_as_a_hello_reply(foreign: bytes) -> None:
    """A TCP socket can connect to itself, so a host must not accept its own hello as the reply."""
    with pytest.raises(ProtocolError, match="its magic is wrong") as raised:
        decode_hello_reply(foreign)
    assert raised.value.code is ErrorCode.INVALID_ARGUMENT
