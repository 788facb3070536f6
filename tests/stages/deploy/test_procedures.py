"""Part of ``make test-deploy``: follows the procedures of the manual on machines with real systemd. Needs root."""

import json
import re
import shutil
import subprocess

from shardraft.admin.health.causes import IN_A_DEPLOYMENT
from tests.deploy import ssh_site
from tests.deploy.manual import blocks, fenced_lines
from tests.deploy.ssh_site import AS_OPERATOR, HOSTS, LOGIN, MACHINES, PYTHON
from tests.drills.drill import cleared, drill, findings_in, reported
from tests.eventually import eventually
from tests.upgrade.released import COMMITS, unpack

(INIT,) = fenced_lines("operate/change-cluster.md", "shardraft deploy init prod")
FOUNDING, DECLARING = blocks("operate/change-cluster.md", "A new cluster with learners")
QUICK_PLANNER = "[planner]\nsettle_ms = 1000\nmanual_ms = 1000\n"

built, site = ssh_site.built, ssh_site.site


def init_command():
    """Return the manual's example, with one learner fewer and an archiver."""
    return INIT.partition(",10.0.0.5")[0] + " --archiver 10.0.0.4 --tokens"


def found(site):
    site.operator.run(init_command())
    building, rollout = FOUNDING.splitlines()
    assert building == "make wheel"  # The fixture has done that.
    for number in (1, 3, 4):
        site.boot(number)
    assert "No route to host" in site.with_ssh(rollout, expected=3)
    assert not (site.network[3].root / "opt/shardraft").exists(), "the rollout went on after a failure"
    site.boot(2)
    site.with_ssh(rollout)
    site.await_health()
    before = site.invocations()
    site.with_ssh(rollout.replace(" --found", ""))
    assert site.invocations() == before


def move(site):
    check, change, rollout, result = blocks("operate/maintenance.md", "Changing an address")
    (set_address,) = blocks("operate/maintenance.md", "Setting an address by hand")
    site.await_success(check)
    site.network[3].run("ip address del 10.0.0.3/24 dev eth0; ip address add 10.0.0.13/24 dev eth0")
    site.follow(change, rollout)
    hosts = site.follow(result, set_address)
    assert "10.0.0.13:7400" in hosts
    assert "10.0.0.3:" not in hosts
    tls = "--cacert prod/ops/ca.crt --cert prod/ops/tls.crt --key prod/ops/tls.key"
    site.await_success(f"curl --fail {tls} https://10.0.0.13:7480/readyz")


def uninstall(machine, data):
    services, deletion, check = blocks("start/install.md", "Uninstalling")
    machine.run(services)
    assert list((machine.root / "var/lib/shardraft" / data).iterdir())
    machine.run(deletion)
    assert machine.run(check) == ""
    machine.run("! id shardraft")
    assert "shardraft" not in machine.run("ps -e -ww -o args | grep -v grep")


def test_a_cluster_is_rolled_out_a_founder_moves_and_the_machines_are_uninstalled(site):
    found(site)
    with site.checked_load():
        move(site)
    uninstall(site.network[4], "101")
    uninstall(site.network[3], "3")


def released_environment(built, folder, version):
    """Return an environment for /opt/shardraft with an earlier version."""
    venv = shutil.copytree(built / "venv", folder / "venv", symlinks=True)
    assert unpack(folder / "source", COMMITS[version]) == ""
    (packages,) = venv.glob("lib/*/site-packages")
    for path in packages.glob("shardraft*"):
        if path.is_dir():  # A compiled wheel also has a library here, which the earlier version does not load.
            shutil.rmtree(path)
    shutil.copytree(folder / "source/shardraft", packages / "shardraft")
    shutil.copytree(folder / "source/router/shardraft_router", packages / "shardraft_router")
    shutil.copytree(folder / "source/schema", packages / "shardraft/schema", dirs_exist_ok=True)
    subprocess.run([PYTHON, "-m", "compileall", "-q", *packages.glob("shardraft*")], check=True)
    return venv


def found_with_release(site, built, tmp_path, version):
    """Install all machines with an earlier version, and return that version's Python on the operator's computer."""
    released = released_environment(built, tmp_path, version)
    shutil.copytree(released, site.operator.root / "opt/released", symlinks=True)
    old = "/opt/released/bin/python3"
    assert version in site.operator.run(f"{old} -m shardraft --version")
    site.operator.run(f"{old} -m {init_command()}")
    for number in MACHINES:
        machine = site.boot(number, released)
        if number in HOSTS:  # One machine is enough to test the slow pip.
            site.add_environment(machine, site.wheel)
        site.network.copy(f"prod/10.0.0.{number}", number)
        machine.run("ln -s /opt/shardraft/bin/shardraft /usr/local/bin/")
        machine.run(f"/usr/local/bin/shardraft deploy install 10.0.0.{number} {'--found' * (number in HOSTS)}")
    site.await_success(f"{old} -m shardraft health")
    return old


def test_a_deployment_of_0_8_0_is_refused_until_all_its_hosts_have_stopped(site, built, tmp_path):
    old = found_with_release(site, built, tmp_path, "0.8.0")
    site.await_success(f"{old} -m shardraft put color blue")
    update, rollout = blocks("operate/upgrading.md", "Rolling upgrades")[2].splitlines()
    site.operator.run(update)
    before = site.invocations()
    refusal = site.with_ssh(rollout, expected=1)
    assert site.invocations() == before
    (stop,) = re.findall(r"systemctl stop '.*?'", refusal)
    for number in MACHINES:
        site.network[number].run(stop)
    site.with_ssh(rollout)
    site.await_health()
    assert "blue" in site.await_success("shardraft get color")


def test_a_deployment_of_the_last_release_is_upgraded_under_load(site, built, tmp_path):
    *_, version = COMMITS
    old = found_with_release(site, built, tmp_path, version)
    hold, building, steps, check, release = blocks("operate/upgrading.md", "Rolling upgrades")
    update, rollout = steps.splitlines()
    assert building.splitlines() == ["pip install .", "make wheel"]  # The fixture has done both.
    assert "held at 7" in site.await_success(hold)
    assert version in site.await_success(check)
    with site.checked_load(python=old):
        before = site.invocations()
        site.operator.run(update)
        site.with_ssh("shardraft deploy rollout prod 10.0.0.1 10.0.0.4")
        assert site.invocations() == before, "without a wheel, each machine keeps its version"
        assert re.findall(r"^== 10.0.0.(\d)", site.with_ssh(rollout), re.M) == list("4123")
        site.await_success(check)
    status = site.await_success(check)
    assert site.version in status
    assert version not in status
    assert "released" in site.await_success(release)
    for number in MACHINES:
        programs = re.findall(r"^(/opt/\S+)", site.network[number].run("ps -e -ww -o args"), re.M)
        assert len(programs) >= (1 if number in HOSTS else 2)  # The learner's machine also has the archiver.
        assert all(program.startswith(f"/opt/shardraft/{site.version}-") for program in programs)


def prepare_by_hand(site, built, number):
    package, _, _ = blocks("deploy/deployment.md", "systemd")
    machine = site.boot(number, built / "venv")
    for directory in ("deploy-pki", "examples", "dist"):
        site.network.copy(directory, number)
    machine.run(package)
    return machine


def set_up_hosts_by_hand(site, built):
    _, host, check = blocks("deploy/deployment.md", "systemd")
    site.operator.run("\n".join(fenced_lines("deploy/deployment.md", "shardraft certificates", "Certificates")))
    for number in HOSTS:
        machine = prepare_by_hand(site, built, number)
        examples = machine.root / "root/examples/deploy"
        text = re.sub(
            r"(host-|machine-|(?:LISTEN|HTTP)=10.0.0.)1", rf"\g<1>{number}", (examples / "host-1.env").read_text()
        )
        (examples / f"host-{number}.env").write_text(text + "SHARDRAFT_HOST_SHARDS=3\n")
        machine.run("editor() { :; }\n" + re.sub(r"(host[-@])1", rf"\g<1>{number}", host))
    site.await_success(check)


def set_up_by_hand(site, built):
    learner, check = blocks("deploy/deployment.md", "A learner")
    set_up_hosts_by_hand(site, built)
    (site.home / "deploy-pki/ops/endpoints").write_text("10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400")
    prepare_by_hand(site, built, 4).run(f"editor() {{ :; }}\n{learner}")
    site.await_success(f"{check.strip()} | grep ' 101 '")
    eventually(lambda: site.network[4].unit("shardraft-learner@101", "ActiveState") == "active", within_seconds=300)


def test_a_gateway_daily_backups_and_an_archiver_are_set_up_by_hand(site, built):
    gateway, gateway_check = blocks("deploy/deployment.md", "A separate gateway")
    timer, first_backup = blocks("deploy/deployment.md", "Daily backups")
    (archiver,) = blocks("deploy/deployment.md", "An archiver")
    set_up_hosts_by_hand(site, built)
    machine = prepare_by_hand(site, built, 4)
    machine.run(f"editor() {{ :; }}\n{gateway}")
    site.await_success(gateway_check, machine)
    machine.run(timer + first_backup)
    assert machine.unit("shardraft-backup.timer", "ActiveState") == "active"
    site.await_success(archiver, machine)


def test_a_cluster_that_was_set_up_by_hand_is_adopted_under_load(site, built):
    set_up_by_hand(site, built)
    collect, adopt, rollout, check = blocks("deploy/deployment.md", "Adopting a cluster")
    rollout = rollout.strip()
    with site.checked_load(certificates="deploy-pki/ops"):
        site.with_ssh(collect)
        site.operator.run(adopt)
        assert "deploy adopt: add --wheel" in site.with_ssh("shardraft deploy rollout prod 10.0.0.1", expected=1)
        before, path = site.invocations(), site.network[1].root / "etc/shardraft/host-1.env"
        original = path.read_text()
        path.write_text(original + "SHARDRAFT_HOST_LEADER_PRIORITY=2\n")
        assert "differs from the file" in site.with_ssh(f"{rollout} 10.0.0.1", expected=1)
        assert site.invocations() == before
        path.write_text(original)
        site.with_ssh(rollout)
        assert not set(site.invocations()) & set(before)
        site.await_success(check)
        # The deployment now manages the cluster.
        before = site.invocations()
        site.operator.run("shardraft deploy update prod --renew all --forget gateway")
        site.with_ssh("shardraft deploy rollout prod")
        assert site.invocations() == before
        site.await_success(check)
    assert site.network[1].run("stat -c %U:%G /etc/shardraft/host-1 /etc/shardraft/gateway") == "root:shardraft\n" * 2
    assert json.loads((site.home / "prod/cluster.json").read_text())["shards"] == 3


def test_a_machine_is_installed_without_the_rollout(site):
    (steps,) = blocks("operate/change-cluster.md", "Installing a machine")
    site.operator.run(INIT)
    machine = site.boot(1)
    site.network.copy("prod/10.0.0.1", 1)
    shutil.copy(*site.home.glob("dist/*.whl"), machine.root / "root")
    assert "awaits its peers" in machine.run(steps)


def found_with_two_learners(site):
    site.operator.run(f"{INIT} --shards 3")
    for number in HOSTS:
        (site.home / f"prod/10.0.0.{number}/config.toml").write_text(QUICK_PLANNER)
        variable = "SHARDRAFT_HOST_CONFIG=/etc/shardraft/config.toml"
        site.operator.run(f"echo {variable} >> prod/10.0.0.{number}/host-{number}.env")
    site.boot_with_wheel(*HOSTS, 4, 5)
    site.follow(FOUNDING.removeprefix("make wheel\n"), DECLARING)


def add_archiver(site):
    adding, check = blocks("operate/backup.md", "Running an archiver")
    site.follow(adding, check)


def restart_stopped_archiver(site):
    """Carry out the deployment's remedy for ``archive-behind``, which only a machine with systemd can."""

    def findings():
        site.operator.run(f"{AS_OPERATOR}shardraft put busy yes")  # An idle archive advances only once a minute.
        return findings_in(site.operator.attempt(f"{AS_OPERATOR}shardraft health --json 2> /dev/null").stdout)

    site.follow("shardraft expect archive --within 5s")
    site.network[4].run("systemctl stop shardraft-archive")
    remedy = reported(findings, "archive-behind", remedy="start the archiver").remedy
    (command,) = re.findall(r"`(.+?)`", remedy.partition(IN_A_DEPLOYMENT)[2])
    site.network[4].run(command)
    cleared(findings, "archive-behind")
    site.follow("shardraft expect archive --within 5m")


def await_three_voters(site, hosts):
    """Wait until every shard has three voters, all of them among ``hosts``."""

    def is_placed():
        answer = site.operator.attempt("shardraft shards --json --certificates prod/ops 2> /dev/null")
        voters = [json.loads(each) for each in re.findall(r'"voters": (\[.*?\])', answer.stdout, re.S)]
        return voters and all(len(each) == 3 and set(each) <= hosts for each in voters)

    eventually(is_placed, within_seconds=300)


def restart_and_shrink(site):
    spare, restart, finish = blocks("operate/maintenance.md", "Rolling restarts")
    before_shrink, shrink, after_shrink, compact = blocks("troubleshooting/disks.md", "Reclaiming disk space")
    for first, work, last in ((spare, restart, finish), (before_shrink, shrink, after_shrink)):
        before = site.network[2].unit("shardraft-host@2", "InvocationID")
        site.follow(first)
        site.network[2].run(work)
        site.follow(last)
        assert site.network[2].unit("shardraft-host@2", "InvocationID") != before
    assert " away " not in site.follow("shardraft hosts")
    assert "flushed through index" in site.follow(compact)


def repair_host_3(site):
    reading_log, start, check = blocks("troubleshooting/recovery.md", "A process is down or behind")
    (rejoin,) = blocks("troubleshooting/disks.md", "A dead disk")
    site.network[3].run("systemctl stop shardraft-host@3")
    assert "Stopped" in site.network[3].run(reading_log + start)
    site.follow(check)
    site.network[3].run("systemctl stop shardraft-host@3; rm -r /var/lib/shardraft/3")
    assert "has caught up" in site.follow(rejoin)


def add_processes_and_empty_one(site):
    raising, check = blocks("deploy/many-cores.md", "More processes")
    (emptying,) = blocks("deploy/many-cores.md", "One damaged process")
    (rejoin,) = blocks("troubleshooting/disks.md", "A dead disk")
    site.follow(raising)
    assert {"1001", "1002", "1003"} <= set(site.follow(check).split())
    site.network[2].run(emptying)
    assert site.network[2].run("ls -A /var/lib/shardraft/2") == "host-1002\n"
    site.follow(rejoin.replace("10.0.0.3", "10.0.0.2"))


def test_machines_are_restarted_repaired_and_given_more_processes_under_load(site):
    found_with_two_learners(site)
    with site.checked_load():
        restart_and_shrink(site)
        repair_host_3(site)
        add_processes_and_empty_one(site)


def test_a_host_is_replaced_and_a_learner_is_removed_under_load(site):
    adding, copying_settings, installing, updating, added = blocks("operate/maintenance.md", "Adding a machine")
    draining, removing, forgetting, removed = blocks("operate/maintenance.md", "Removing a machine")
    undeclaring, removing_learner = blocks("operate/maintenance.md", "Removing a learner")
    found_with_two_learners(site)
    site.boot_with_wheel(6)
    with site.checked_load():
        site.follow(adding, copying_settings.replace("settings.toml", "config.toml"))
        assert "host 4 is up, and has caught up" in site.follow(installing, updating)
        assert (site.network[6].root / "etc/shardraft/config.toml").read_text() == QUICK_PLANNER
        assert "10.0.0.6:7400" in site.follow(added)
        site.follow(draining, removing, forgetting)
        uninstall(site.network[3], "3")
        assert "10.0.0.3:" not in site.follow(removed)
        await_three_voters(site, {1, 2, 4})
        uninstall(site.network[5], "102")
        site.follow(undeclaring, removing_learner)
    assert "102" not in site.follow("shardraft expect")


def add_client(site):
    (adding,) = blocks("operate/change-cluster.md", "Changing the cluster")
    (using,) = blocks("deploy/deployment.md", "A client's directory")
    (request,) = blocks("deploy/tls.md", "HTTP")
    site.follow(adding)
    program = "from shardraft_router.blocking import open_router; print(open_router().get('shop/color'))"
    (site.home / "app.py").write_text(program)
    assert "b'blue'" in site.operator.run(using)
    assert "blue" in site.operator.run("cd prod\n" + request.replace("kv.example.org", "10.0.0.1"))


def test_a_client_is_added_and_certificates_are_renewed_revoked_and_replaced_under_load(site):
    renewing, installing, renewed = blocks("deploy/tls.md", "Renewing")
    revoking, distributing = blocks("troubleshooting/revocation.md", "After a leak")
    start, switch, finish = blocks("troubleshooting/revocation.md", "Replacing the CA")
    found_with_two_learners(site)
    installed = site.network[1].root / "etc/shardraft/host-1"
    before, files = site.invocations(), {name: (installed / name).read_text() for name in ("tls.crt", "ca.crt")}
    with site.checked_load():
        add_client(site)
        site.follow(renewing, installing, renewed)
        assert (installed / "tls.crt").read_text() != files["tls.crt"]
        site.operator.run("cp -a prod/shop leaked")
        assert "revocation list" not in site.follow(revoking, distributing).rpartition("healthy")[2]
        site.await_success("shardraft get shop/color --certificates leaked --timeout 3 2>&1 | grep revoked")
        site.follow(start, switch, finish)
    assert files["ca.crt"] not in (installed / "ca.crt").read_text()
    assert "blue" in site.operator.run("shardraft get shop/color --certificates prod/shop")
    assert site.invocations() == before


def undo_a_deletion(site):
    variables, reverting, check = blocks("troubleshooting/undo.md", "With an archiver")
    archiver = site.network[4]
    site.follow("shardraft put customers/7 Ada\nshardraft delete --prefix customers/ --yes")
    site.await_success("shardraft history customers/7 --from /var/lib/shardraft-archive | grep -w delete", archiver)
    (archiver.root / "root/undo.sh").write_text(variables + reverting + check)
    archiver.run("echo y | script --quiet --return --command 'sh -e undo.sh' /dev/null")  # It asks on a terminal.
    assert "Ada" in site.follow("shardraft get customers/7")


def reinstall_without_a_cluster(site, number):
    """Replace a host's machine with a new one while no host runs, as after the loss of all."""
    for each in HOSTS:
        site.network[each].run(f"systemctl stop shardraft-host@{each}")
    uninstall(site.network[number], str(number))
    _, _, rollout, _, _, _ = blocks("operate/backup.md", "Restoring a cluster")
    assert "for a new cluster" in site.with_ssh(rollout.replace("10.0.0.3", f"10.0.0.{number}"))


def restore(site, machines):
    """Restore the hosts in ``machines``, which maps the id of each current host to the number of its machine."""
    copying, stopping, _, restoring, emptying, check = blocks("operate/backup.md", "Restoring a cluster")
    ticket = peers = ""
    if set(machines) != set(HOSTS):
        peers = " ".join(f"--peer {host}=10.0.0.{number}:7400" for host, number in machines.items())
    site.follow(copying.replace("10.0.0.1 10.0.0.2 10.0.0.3", " ".join(f"10.0.0.{each}" for each in machines.values())))
    for number in machines.values():
        site.network[number].run(stopping)
    for host, number in machines.items():
        output = site.network[number].run(f"cd ~{LOGIN}; id={host} ticket={ticket} peers='{peers}'\n{restoring}")
        ticket = ticket or re.findall(r"--ticket (\w+)", output)[0]
    moved = re.findall(r"/var/lib/(\S+)\.stranded-1", site.follow(emptying))
    assert set(moved) == {"shardraft/101", "shardraft/102", "shardraft-archive"}
    site.follow(check)


@drill("archive-behind")
def test_a_deletion_is_undone_and_a_backup_is_restored_with_learners_and_an_archiver(site):
    measuring, emptying, check = blocks("troubleshooting/disks.md", "Emptying a full disk")
    (declaring,) = blocks("operate/monitoring.md", "Expected learners and archives")
    found_with_two_learners(site)
    add_archiver(site)
    restart_stopped_archiver(site)
    undo_a_deletion(site)
    site.follow("shardraft put junk/1 value\n", *fenced_lines("operate/backup.md", "shardraft backup monday"))
    site.follow(measuring, emptying, check)
    assert "junk/1" not in site.follow("shardraft scan junk/")
    reinstall_without_a_cluster(site, 3)
    restore(site, {host: host for host in HOSTS})
    assert "value" in site.follow("shardraft get junk/1")
    site.follow(declaring)
    assert set(re.findall(r"\b10\d\b", site.follow("shardraft expect"))) == {"101"}


def test_a_cluster_that_has_lost_two_machines_is_recovered_and_then_restored_from_an_earlier_backup(site):
    plan, recovery, adding, installing, forgetting, check = blocks("troubleshooting/recovery.md", "A majority is lost")
    found_with_two_learners(site)
    add_archiver(site)
    site.follow("shardraft put lasting value")
    site.await_success("shardraft get lasting --stale")  # A learner answers, so a survivor has the write.
    site.follow(*fenced_lines("operate/backup.md", "shardraft backup monday"))
    site.boot_with_wheel(6, 7)
    for number in (2, 3):
        site.network[number].run(f"systemctl kill --signal KILL shardraft-host@{number}; systemctl stop 'shardraft-*'")
    site.await_success(f"{plan.strip()} 2>&1 | grep -- '--lost 2,3'")
    site.follow(recovery, adding, installing, forgetting)
    await_three_voters(site, {1, 4, 5})
    site.follow(check)
    assert "value" in site.follow("shardraft get lasting")

    site.follow("shardraft put lasting later")
    restore(site, {1: 1, 4: 6, 5: 7})
    await_three_voters(site, {1, 4, 5})
    assert "value" in site.follow("shardraft get lasting")
