"""The cluster of a drill, with the options and files that ``shardraft deploy`` writes.

tests/deploy runs the manual's procedures with SSH and systemd. Here a rollout is only planned by the real command, and
the drill then copies the directories and starts the processes itself.
"""

import re
import shutil

from shardraft.admin.causes import IN_A_DEPLOYMENT
from shardraft.cli.main import run
from shardraft.deploy.environment_file import read_environment
from shardraft.types import Endpoint
from tests.drills.drill import commands_in
from tests.drills.site import Site
from tests.ports import reserve_port
from tests.process.server_process import ServerProcess


class DeployedSite(Site):
    """The deployment "prod" in the working directory, which must be ``directory``."""

    def __init__(self, directory):
        super().__init__(directory)
        self.certificates = directory / "prod/ops"
        self._installed_options = {}
        self._wheel = directory / "shardraft-1.0-py3-none-any.whl"
        self._wheel.touch()

    def describe(self, hosts):
        self.endpoints = [f"127.0.0.{host}:{reserve_port()}" for host in range(1, hosts + 1)]
        self.deploy("init", "prod", f"--host={','.join(self.endpoints)}", "--shards=2", f"--http-port={reserve_port()}")

    def found(self, hosts=3):
        self.describe(hosts)
        self.deploy("rollout", "prod", "--found")
        self.write()
        self.await_healthy()

    def follow(self, finding, new="", case=""):
        """Run the deployment's commands of a remedy as printed. ``new`` is the address of a new machine.

        If the remedy has alternatives, ``case`` quotes the one to follow.
        """
        (steps,) = (each for each in finding.remedy.partition(IN_A_DEPLOYMENT)[2].split("; ") if case in each)
        steps = steps.replace("--host NEW", f"--host {new}:{reserve_port()}").replace("NEW", new)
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
                self._install(address, may_found="--found" in arguments, may_rejoin="--rejoin" in arguments)

    def _install(self, address, may_found, may_rejoin):
        target = self.directory / "machines" / address
        self._copy(self.directory / "prod" / address, target)
        (environment,) = target.glob("host-*.env")
        options = {"config": str(self.directory / "settings.toml")}
        for name, value in read_environment(environment).items():
            option = name.removeprefix("SHARDRAFT_HOST_").lower().replace("_", "-")
            options[option] = value.replace("/etc/shardraft", str(target))
        host, listen = int(options.pop("id")), options.pop("listen")
        del options["require-permit"], options["no-bootstrap"]
        peers = [f"--peer={each}" for each in re.findall("[^,]+", options.pop("peer", ""))]
        if host not in self.processes:
            endpoint = Endpoint(address, int(listen.rpartition(":")[2]))
            self.processes[host] = ServerProcess("host", host, endpoint, self.directory / f"data-{host}")
            self._all_processes.append(self.processes[host])
        process = self.processes[host]
        if process.runs and options != self._installed_options[host]:
            assert process.stop() == 0
        self._installed_options[host] = options
        arguments = [f"--{name}={value}" for name, value in options.items()]
        arguments += ["--rejoin-if-empty"] if may_rejoin else []
        process.more_arguments = (*arguments, *peers, *([] if may_found else ["--no-bootstrap"]))
        if not process.runs:
            process.start()
        if not may_found:
            self.wait(lambda: listen in self.output("hosts")[1])

    def _copy(self, source, target):
        for installed in list(target.rglob("*")):
            if installed.is_file() and not (source / installed.relative_to(target)).exists():
                installed.unlink()
        shutil.copytree(source, target, dirs_exist_ok=True)
