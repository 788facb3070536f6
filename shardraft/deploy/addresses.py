"""The address of a machine: its canonical spelling, and the name of its directory."""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.types import NAME_CHARS_MAX, Endpoint, shown_address

PORT_DEFAULT: Final = 7400
_DNS_NAME: Final = re.compile(r"(?:[a-z0-9][a-z0-9_-]*\.)*[a-z0-9][a-z0-9_-]*")
_NUMBER: Final = re.compile(r"[0-9]+|0x[0-9a-f]+")


def parse_address(text: str) -> Endpoint:
    """Parse ``HOST`` or ``HOST:PORT``. An IPv6 address needs brackets only before a port."""
    text = text.strip()
    if text.startswith("[") and text.endswith("]"):
        return Endpoint(canonical_address(text[1:-1]), PORT_DEFAULT)
    if text.count(":") != 1 and "]:" not in text:
        return Endpoint(canonical_address(text), PORT_DEFAULT)
    try:
        endpoint = Endpoint.of(text)
    except ValueError as error:
        raise InvalidArgument(str(error)) from None
    return Endpoint(canonical_address(endpoint.host), endpoint.port)


def canonical_address(host: str) -> str:
    """Return the one spelling of a DNS name or IP address. Raises ``InvalidArgument`` if no machine can have it."""
    address = ip_address_of(host)
    if address is None:
        return _canonical_name(host)
    if isinstance(address, IPv6Address):
        if address.scope_id or address.is_link_local:
            raise InvalidArgument(f"{host!r} is a link-local address, which needs a different scope on each machine")
        address = address.ipv4_mapped or address
    if address.is_unspecified or address.is_multicast:
        raise InvalidArgument(f"{host} is not the address of one machine: give the address at which others reach it")
    return str(address)


def _canonical_name(host: str) -> str:
    try:
        name = host.encode("idna").decode().lower().removesuffix(".")
    except UnicodeError:
        name = ""
    # A resolver would read a name that ends in a number, such as 10.0.1 or 010.0.0.1, as another IPv4 address.
    if len(name) > NAME_CHARS_MAX or not _DNS_NAME.fullmatch(name) or _NUMBER.fullmatch(name.rpartition(".")[2]):
        raise InvalidArgument(f"{shown_address(host)} is neither a DNS name nor an IP address")
    return name


def ip_address_of(host: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(host)
    except ValueError:
        return None


def directory_name(address: str) -> str:
    """Return the name of a machine's directory. It has no colon, which scp and Docker would read as a separator."""
    return address.replace(":", "_")
