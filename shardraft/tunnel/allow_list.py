"""The addresses that an operator lets a gateway's tunnel connect to."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from shardraft.errors import InvalidArgument
from shardraft.types import Endpoint, shown_address


class AllowList:
    """The addresses that a tunnel may connect to, given as ``HOST:PORT`` or ``NETWORK/BITS:PORT``.

    Raises ``InvalidArgument`` for any other entry. DNS names are compared as text and never match a network, because
    the owner of a name can point it at any address.
    """

    def __init__(self, entries: Iterable[str]) -> None:
        self._endpoints: set[Endpoint] = set()
        self._networks: list[tuple[IPv4Network | IPv6Network, int]] = []
        for entry in ",".join([entries] if isinstance(entries, str) else entries).replace(",", " ").split():
            network, _, port = entry.rpartition(":")
            try:
                if "/" in network:
                    self._networks.append((ip_network(network.strip("[]")), Endpoint.of(f"localhost:{port}").port))
                else:
                    self._endpoints.add(Endpoint.of(entry))
            except ValueError:
                raise InvalidArgument(
                    f"{shown_address(entry)} is neither HOST:PORT nor a network with a port, such as 10.0.0.0/24:7400"
                ) from None

    def __contains__(self, endpoint: Endpoint) -> bool:
        if endpoint in self._endpoints:
            return True
        try:
            address = ip_address(endpoint.host)
        except ValueError:
            return False
        return any(port == endpoint.port and address in network for network, port in self._networks)
