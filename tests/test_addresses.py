"""Which strings ``Endpoint.of`` accepts as the address of a process."""

from __future__ import annotations

import pytest

from shardraft.types import LABEL_CHARS_MAX, NAME_CHARS_MAX, Endpoint, is_endpoint

LONGEST_LABEL = "a" * LABEL_CHARS_MAX
LONGEST_NAME = ".".join([LONGEST_LABEL] * 3 + ["a" * (NAME_CHARS_MAX - 3 * (LABEL_CHARS_MAX + 1))])


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("a:1", "a", 1),
        (" b:65535\n", "b", 65535),
        ("b:" + "0" * 5000 + "80", "b", 80),
        ("10.0.0.1:7400", "10.0.0.1", 7400),
        ("127.1:7400", "127.1", 7400),
        ("0377.0.0.1:7400", "0377.0.0.1", 7400),
        ("::1:7400", "::1", 7400),
        ("[::1]:7400", "::1", 7400),
        ("[::ffff:10.0.0.1]:7400", "::ffff:10.0.0.1", 7400),
        ("fe80::1%eth0.5:7400", "fe80::1%eth0.5", 7400),
        ("[fe80::1%2]:7400", "fe80::1%2", 7400),
        ("[a]:1", "a", 1),
        ("host_1:7400", "host_1", 7400),
        ("Db-1.example.org.:7400", "Db-1.example.org.", 7400),
        ("bücher.example:7400", "bücher.example", 7400),
        ("例え。テスト:7400", "例え。テスト", 7400),
        (f"{LONGEST_LABEL}:1", LONGEST_LABEL, 1),
        (f"{LONGEST_NAME}.:1", f"{LONGEST_NAME}.", 1),
    ],
)
def test_an_endpoint_is_a_host_and_a_port(text: str, host: str, port: int) -> None:
    found = Endpoint.of(text)
    assert (found.host, found.port) == (host, port)
    assert Endpoint.of(str(found)) == found
    assert is_endpoint(text)


@pytest.mark.parametrize(
    "port",
    ["", "0", "000", "65536", "9" * 5000, "x", "-1", "+1", " 80", "8_0", "0x50", "\u0661", "\uff18\uff10", "80/"],
)
def test_a_port_is_a_number_from_1_to_65535(port: str) -> None:
    with pytest.raises(ValueError, match=r"not of the form HOST:PORT.* it names no port"):
        Endpoint.of(f"a:{port}")


@pytest.mark.parametrize("text", ["", " ", "a", "10.0.0.1", "[::1]"])
def test_an_endpoint_without_a_port_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"not of the form HOST:PORT.* it names no port"):
        Endpoint.of(text)


@pytest.mark.parametrize("host", ["", "[]"])
def test_an_endpoint_without_a_host_is_refused(host: str) -> None:
    with pytest.raises(ValueError, match=r"not of the form HOST:PORT.* it names no host"):
        Endpoint.of(f"{host}:1")


@pytest.mark.parametrize(
    "host",
    [
        "http://10.0.0.1",
        "[http://10.0.0.1]",
        "a/b",
        "a,b",
        "*",
        "a b",
        "a\tb",
        "a\0",
        "a\x7f",
        "a\udcff",
        "a\u00a0b",
        "a\uff0fb",
        ".",
        ".a",
        "a..b",
        "a..",
        "ü..b",
        "a" * (LABEL_CHARS_MAX + 1),
        "ü" * (LABEL_CHARS_MAX + 1),
        "aü" * (LABEL_CHARS_MAX // 2),
        f"{LONGEST_NAME}a",
        "ü" * 1_000_000,
        "10.0.0.256",
        "[::1",
        "::1]",
        ":",
        "2001:db8:",
        "1:2:3:4:5:6:7:8:9",
        "::1/64",
        "::1%",
        "::1%a b",
        "::1%a%b",
    ],
)
def test_an_invalid_host_is_refused_with_a_short_one_line_error(host: str) -> None:
    with pytest.raises(ValueError, match=r"not of the form HOST:PORT.* is not a host name or an address") as refused:
        Endpoint.of(f"{host}:7400")
    assert str(refused.value).isprintable()
    assert len(str(refused.value)) < 400
    assert not is_endpoint(f"{host}:7400")


def test_an_ipv6_address_without_a_port_is_refused() -> None:
    """The last group of the address could be mistaken for a port."""
    with pytest.raises(ValueError, match="::1 is not of the form HOST:PORT"):
        Endpoint.of("::1")
