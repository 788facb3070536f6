"""Three hosts behind examples/deploy/nginx.conf on loopback, for ``make test-nginx``."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Final

from bench.harness.launching import LOOPBACK, Processes, StartError, find_program, free_ports
from shardraft.tls.authority import Authority

EXAMPLE: Final = Path(__file__).resolve().parent.parent / "examples" / "deploy" / "nginx.conf"
HOSTS: Final = (1, 2, 3)
LEARNER: Final = 101


class ProxiedCluster:
    """A cluster behind nginx. Clients must set SSL_CERT_FILE to ``web_ca``."""

    def __init__(self, directory: Path, *, tls: bool) -> None:
        self.port, self.passthrough_port, *ports = free_ports(10)
        self.addresses = {member: f"{LOOPBACK}:{ports.pop()}" for member in (*HOSTS, LEARNER, 4)}
        self.gateways = {host: f"{LOOPBACK}:{ports.pop()}" for host in HOSTS}
        self.url = f"https://{LOOPBACK}:{self.port}/store"
        # nginx gets a separate CA, so that it holds no certificate that the cluster trusts.
        self._web = Authority.create(directory / "web", "web").issue("nginx", "read", serves=[LOOPBACK])
        self.web_ca = self._web / "ca.crt"
        self.authority = Authority.create(directory / "pki", "proxied") if tls else None
        self.processes = Processes(directory, {**os.environ, "SSL_CERT_FILE": str(self.web_ca)})

    def start_nginx(self) -> None:
        """Start nginx with the example configuration, changing only addresses, paths and the process model."""
        nginx, directory = find_program("nginx"), self.processes.directory
        if nginx is None:
            raise StartError("nginx is not installed: apt-get install nginx libnginx-mod-stream")
        text = re.sub(r"10\.0\.0\.(\d):7400", lambda found: self.addresses[int(found[1])], EXAMPLE.read_text())
        text = re.sub(r"10\.0\.0\.(\d):7480", lambda found: self.gateways[int(found[1])], text)
        for old, new in {
            "listen 443 ssl": f"listen {LOOPBACK}:{self.port} ssl",
            "listen 7443": f"listen {LOOPBACK}:{self.passthrough_port}",
            "/etc/nginx/web": str(self._web),
            "/run/nginx.pid": str(directory / "nginx.pid"),
            "/var/log/nginx/error.log": "stderr",
        }.items():
            assert old in text, old
            text = text.replace(old, new)
        assert "10.0.0." not in text, "every upstream must be one of our own processes"
        config = directory / "nginx.conf"
        config.write_text(text)
        self.processes.start("nginx", [nginx, "-c", str(config), "-g", "daemon off; master_process off;"])

    def start_hosts(self, *options: str) -> None:
        peers = [f"--peer={host}={self.addresses[host]}" for host in HOSTS]
        if self.authority is not None:
            options += (f"--http-certificates={self.authority.issue('gateway', 'write', serves=[LOOPBACK])}",)
        for host in HOSTS:
            self.start("host", host, *peers, f"--http={self.gateways[host]}", "--http-tunnel", *options)

    def start(self, role: str, member: int, *options: str) -> None:
        name = f"{role}-{member}"
        options += (f"--id={member}", f"--listen={self.addresses[member]}", f"--data-dir={name}")
        if self.authority is not None:
            options += (f"--certificates={self.authority.issue(name, role, host=member)}",)
        self.processes.start(name, [sys.executable, "-m", "shardraft", role, *options])

    def close(self) -> None:
        self.processes.stop()
