"""The cluster of a drill, with the options and files that ``shardraft deploy`` writes.

tests/deploy runs the manual's procedures with SSH and systemd. Here a rollout is only planned by the real command, and
the drill then copies the directories, writes the permits and starts the processes itself.
"""

import re
import shutil

from shardraft.admin.health.causes import IN_A_DEPLOYMENT
from shardraft.cli.main import run
from shardraft.deploy.environment_file import read_environment
from shardraft.deploy.manifest import read_manifest
from shardraft.server.startup.permits import FOUND, JOIN, REJOIN, encode_permit, is_member
from shardraft.storage.directory import PERMIT_NAME
from shardraft.types import Endpoint
from tests.drills.drill import commands_in
from tests.drills.site import Site
from tests.ports import reserve_ports
from tests.process.server_process import ServerProcess


class DeployedSite(Site):
    """The deployment "prod" in the working directory, which must be ``directory``."""

    def __init__(self, directory):
        super().__init__(directory)
        self.certificates = directory / "prod/ops"
        self._wheel = directory / "shardraft-1.0-py3-none-any.whl"
        self._wheel.touch()

    def describe(self, hosts, zones="", shards=2):
        """Write the deployment. ``zones`` has one letter for each host, or none."""
        self.endpoints = [f"127.0.0.{host}:{_port()}" for host in range(1, hosts + 1)]
        machines = ",".join(map("@".join, zip(self.endpoints, zones, strict=True)) if zones else self.endpoints)
        self.deploy("init", "prod", f"--host={machines}", f"--shards={shards}", f"--http-port={_port()}")

    def found(self, hosts=3, **layout):
        self.describe(hosts, **layout)
        self.deploy("rollout", "prod", "--found")
        self.write()
        self.await_healthy()

    def follow(self, finding, new="", case="", **words):
        """Run the deployment's commands of a remedy as printed. ``new`` is the address of a new machine.

        If the remedy has alternatives, ``case`` quotes the one to follow. ``words`` fill in the other capitals.
        """
        (steps,) = (each for each in finding.remedy.partition(IN_A_DEPLOYMENT)[2].split("; ") if case in each)
        steps = re.sub("(--host|--learner) NEW", rf"\g<0>:{_port()}", steps)
        for word, value in {"new": new, **words}.items():
            steps = steps.replace(word.upper(), value)
        commands = commands_in(steps.replace("WHEEL", self._wheel.name))
        assert commands, finding
        for name, *arguments in commands:
            if name == "deploy":
                self.deploy(*arguments)
            else:
                self.run(name, *arguments)

    def deploy(self, command, *arguments):
        assert run(["deploy", command, *arguments, *(["--dry-run"] if command == "rollout" else [])]) == 0
        if command == "rollout":
            named = [each for each in arguments if each.startswith("127.")]
            for address in named or sorted(each.name for each in self.directory.glob("prod/127.*")):
                self._install(address, arguments)

    def deploy_learner(self, address, *options):
        self.deploy("update", "prod", f"--learner={address}:{_port()}", *options)
        self.deploy("rollout", "prod", address)
        learner = read_manifest(self.directory / "prod" / address).id
        self.wait(lambda: self.status(learner).readiness.ready)
        return self.processes[learner]

    def change_settings(self, address, text):
        """Follow docs/operate/change-cluster.md, up to its update and rollout."""
        machine = self.directory / "prod" / address
        manifest = read_manifest(machine)
        (machine / "settings.toml").write_text(text)
        with (machine / f"{manifest.role}-{manifest.id}.env").open("a") as environment:
            environment.write(f"SHARDRAFT_{manifest.role.upper()}_CONFIG=/etc/shardraft/settings.toml\n")

    def _install(self, address, flags):
        target = self.directory / "machines" / address
        self._copy(self.directory / "prod" / address, target)
        manifest = read_manifest(target)
        host, role, options = manifest.id, manifest.role, self._options_in(target, manifest)
        listen, is_new = options.pop("listen"), host not in self.processes
        if is_new:
            self.processes[host] = ServerProcess(role, host, Endpoint.of(listen), self.directory / f"data-{host}")
            self._all_processes.append(self.processes[host])
        process = self.processes[host]
        permit = REJOIN if "--rejoin" in flags else FOUND if "--found" in flags else JOIN if is_new else ""
        arguments = tuple(_arguments_of(options))
        is_stranded = permit == REJOIN and process.runs and any(each["event"] == "stranded" for each in process.events)
        if process.runs and (permit or arguments != process.more_arguments):
            assert process.stop() == 0
        if is_stranded:
            process.data_dir.rename(f"{process.data_dir}.stranded")
        if permit and not is_member(process.data_dir):
            process.data_dir.mkdir(exist_ok=True)
            endpoints = manifest.endpoints if permit == REJOIN else ()
            (process.data_dir / PERMIT_NAME).write_bytes(encode_permit(permit, endpoints))
        process.more_arguments = arguments
        if not process.runs:
            process.start()
        if self.acknowledged and role == "host":  # Before the first write, the cluster may not exist.
            self.wait(lambda: listen in self.output("hosts")[1])
        elif self.acknowledged:
            self.status(host)

    def _options_in(self, target, manifest):
        options = {"config": str(self.directory / "settings.toml")}
        for name, value in read_environment(target / f"{manifest.role}-{manifest.id}.env").items():
            options[name.split("_", 2)[2].lower().replace("_", "-")] = value.replace("/etc/shardraft", str(target))
        del options["id"]
        return options

    def _copy(self, source, target):
        for installed in list(target.rglob("*")):
            if installed.is_file() and not (source / installed.relative_to(target)).exists():
                installed.unlink()
        shutil.copytree(source, target, dirs_exist_ok=True)


def _port():
    return reserve_ports(2)[0]  # The second port is for a sibling.


def _arguments_of(options):
    for name, value in options.items():
        for item in value.split(",") if name in ("peer", "parent") else [value]:
            yield f"--{name}" if item == "true" else f"--{name}={item}"
