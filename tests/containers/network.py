"""Imitates the pods' network, CoreDNS with a cache on each node, kube-proxy, and published ports."""

import itertools
import random
import re
import socket
import struct
import time
from contextlib import contextmanager, suppress

from tests.containers.api import OBJECTS, in_background, pause, sh
from tests.containers.lab import RUN

NODE, PODS, SERVICES = "10.244.0.1", "10.244.0.0/16", "10.96.0.0/24"
CACHE_SECONDS_FILE = RUN / "dns-cache-seconds"
"""Says how long each pod gets the same addresses for a name. A story may change it at any time."""
NEGATIVE_CACHE_SECONDS = 5
PROXY_LAG_SECONDS = 1
_NUMBERS = itertools.count(1)


def set_up():
    CACHE_SECONDS_FILE.write_text("30")
    sh(f"""
        ip link set lo up; ip address add {NODE}/32 dev lo; ip route add blackhole {PODS}
        echo 1 > /proc/sys/net/ipv4/ip_forward
        echo nameserver 127.0.0.1 > resolv.conf; mount --bind resolv.conf /etc/resolv.conf
    """)


@contextmanager
def pod_network():
    """Yield the name of a new network namespace, and its address. No address is used twice."""
    number = next(_NUMBERS)
    name, address = f"pod{number}", f"10.244.{1 + number // 250}.{1 + number % 250}"
    inside = ["link set lo up", "link set eth0 up", f"address add {address}/32 dev eth0", f"route add {NODE} dev eth0"]
    inside += [f"route add {each} via {NODE}" for each in (PODS, SERVICES)]
    sh(f"ip netns add {name}; ip link add {name} type veth peer name eth0 netns {name}; ip link set {name} up")
    sh(f"ip route add {address} dev {name} src {NODE}; ip -n {name} -batch -", "\n".join(inside))
    try:
        yield name, address
    finally:
        sh(f"ip link delete {name}; ip netns delete {name}")


def _ready_endpoints(namespace, service):
    return [
        endpoint
        for (space, _), part in OBJECTS["endpointslices"].items()
        if (space, part["metadata"]["labels"].get("kubernetes.io/service-name")) == (namespace, service)
        for endpoint in part.get("endpoints") or []
        if endpoint["conditions"].get("ready")
    ]


def _addresses_of(name):
    parts = re.fullmatch(r"(?:([^.]+)\.)?([^.]+)\.([^.]+)\.svc\.cluster\.local", name)
    if not parts or not (service := OBJECTS["services"].get((parts[3], parts[2]))):
        return []
    if service["spec"]["clusterIP"] != "None":
        return [] if parts[1] else [service["spec"]["clusterIP"]]
    endpoints = _ready_endpoints(parts[3], parts[2])
    return [each["addresses"][0] for each in endpoints if parts[1] in (None, each.get("hostname"))]


def _cache_seconds(name, addresses):
    if ".docker.svc." in name:  # Docker's name server has no cache.
        return 0
    return int(CACHE_SECONDS_FILE.read_text() or 0) if addresses else NEGATIVE_CACHE_SECONDS


def serve_names():
    server, cache = socket.socket(type=socket.SOCK_DGRAM), {}
    server.bind((NODE, 53))
    while True:
        query, sender = server.recvfrom(512)
        end, labels = 12, []
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += 1 + length
        name, wants_ipv4 = ".".join(labels), query[end + 2] == 1
        cached_at, known = cache.get((name, sender[0]), (float("-inf"), []))
        if time.monotonic() - cached_at > _cache_seconds(name, known):
            _, known = cache[name, sender[0]] = time.monotonic(), _addresses_of(name)
        answers = random.sample(known, len(known)) if wants_ipv4 else []
        header = struct.pack(">5H", 0x8580 if known else 0x8583, 1, len(answers), 0, 0)  # NOERROR or NXDOMAIN.
        records = [struct.pack(">3HIH", 0xC00C, 1, 1, 5, 4) + socket.inet_aton(each) for each in answers]
        with suppress(OSError):
            server.sendto(b"".join([query[:2], header, query[12 : end + 5], *records]), sender)


def _service_rules():
    translations, hairpins = [], set()
    for key, service in OBJECTS["services"].items():
        if (address := service["spec"]["clusterIP"]) == "None":
            continue
        pods = [each["addresses"][0] for each in _ready_endpoints(*key)]
        hairpins |= {f"ip saddr {pod} ip daddr {pod} snat to {NODE}" for pod in pods}
        ports = ", ".join(str(port["port"]) for port in service["spec"]["ports"])
        match = f"ip daddr {address} tcp dport {{ {ports} }}"
        # Four bits of the caller's port choose the pod. Without pods, a closed port refuses the caller.
        shares = zip(range(0, 32, 2), itertools.cycle(pods))
        translations += [f"{match} tcp sport & 30 == {bits} dnat to {pod}" for bits, pod in shares]
        translations.append(f"{match} dnat to {NODE}:1")
    return [
        *("table ip services", "flush table ip services", "table ip services {"),
        *("chain inward { type nat hook prerouting priority -100", *translations, "}"),
        *("chain hairpin { type nat hook postrouting priority 100", *sorted(hairpins), "}", "}", ""),
    ]


def route_services():
    applied = None
    while True:
        if (rules := _service_rules()) != applied:
            pause(PROXY_LAG_SECONDS)
            sh("nft -f -", "\n".join(applied := rules))
        pause()


def _copy(source, target):
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _relay(caller, target):
    with caller, suppress(OSError), socket.create_connection(target) as callee:
        in_background(_copy, callee, caller)
        _copy(caller, callee)


def _accept(listener, target):
    with suppress(OSError):
        while True:
            in_background(_relay, listener.accept()[0], target)


@contextmanager
def published(port, target):
    """Relay a loopback port to the address ``target``, and yield the port. Like Docker's proxy, it always accepts."""
    with socket.create_server(("127.0.0.1", port)) as listener:
        in_background(_accept, listener, target)
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
