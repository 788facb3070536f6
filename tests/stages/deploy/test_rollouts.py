"""Part of ``make test-deploy``: rollouts through a real sshd and sudo, also interrupted ones. Needs root.

SEED chooses other moments for the interruptions, and ROUNDS says how often each kind occurs.
"""

import os
import random
import re
import shlex
import shutil
import subprocess
import zipfile
from contextlib import suppress

from tests.deploy import ssh_site
from tests.deploy.manual import blocks, fenced_lines
from tests.deploy.ssh_site import HOSTS, LOGIN, PASSWORD, key_copies

ROLLOUT = "shardraft deploy rollout prod"
CHECK_LOGIN, BUILD, INIT, FOUND, CHECK, BACK_UP = blocks("deploy/three-machines.md", "Steps")
INTERRUPTIONS = ("kill on the machines", "Ctrl-C", "hangup", "TERM", "KILL")

built, site = ssh_site.built, ssh_site.site


def on_terminal(command):
    return f"script --quiet --return --command {shlex.quote(f'exec {command}')} /dev/null"


def run_with_password(site, command):
    """Run a command on a terminal, answer sudo's prompts, and return the output."""
    output = ""
    with site.operator.start(on_terminal(command)) as process:
        while character := process.stdout.read(1):
            output += character
            if output.endswith(f"password for {LOGIN}: "):
                print(PASSWORD, file=process.stdin, flush=True)
    print(output)
    assert process.returncode == 0
    return output


def check_shown_output(page, heading, output):
    shown = [line for line in fenced_lines(page, "", heading) if not line.startswith(("```", "..."))]
    assert shown
    assert [line for line in shown if line not in output] == []


def set_up(site):
    assert BUILD == "make wheel\n"  # The fixture has done that.
    first = site.boot(1)
    site.boot_with_wheel(2, 3)
    first.run(f"cd ~{LOGIN}; echo 'echo \"*** PRODUCTION ***\"' > .bashrc; touch own; chown {LOGIN} own")
    output = site.follow(CHECK_LOGIN, INIT)
    assert "has no shardraft: add --wheel" in site.with_ssh(ROLLOUT, expected=1)
    first.run("cp /etc/sudoers .; sed -i s/NOPASSWD:// /etc/sudoers")
    assert "a password is required" in site.with_ssh(FOUND, expected=1)
    output += run_with_password(site, FOUND)
    assert (output.count("password for"), "PRODUCTION" in output, PASSWORD in output) == (1, True, False)
    first.run(f"cp sudoers /etc; test -e ~{LOGIN}/own")
    assert "blue" in site.follow(CHECK, BACK_UP)
    check_shown_output("deploy/three-machines.md", "Steps", output)


def change_nothing(site):
    (repeating,) = blocks("operate/change-cluster.md", "Rolling out")
    before = site.invocations(HOSTS)
    site.follow(repeating)
    site.with_ssh("sh examples/deploy/rollout.sh dist/shardraft-*.whl prod/10.0.0.2/")
    site.network.copy("prod/10.0.0.2", 2)
    site.network[2].run("/usr/local/bin/shardraft deploy install 10.0.0.2")
    assert site.invocations(HOSTS) == before


def change_setting(site):
    check, writing, copying, installing, result = blocks("operate/change-cluster.md", "Changing a setting")
    site.follow(check)
    before = site.invocations(HOSTS)
    error = site.with_ssh(writing.replace("bytes", "bites") + copying + installing, expected=2)
    assert re.search("value_bites_max.*run this command again.*each other machine that has a copy", error)
    assert site.invocations(HOSTS) == before
    # First follow the error's advice, and then the page's. The values differ, so that each causes a rollout.
    site.operator.run("sed -i 's/bites.*/bytes_max = 1_500_000/' prod/*/settings.toml")
    check_shown_output("operate/change-cluster.md", "Changing a setting", site.with_ssh(ROLLOUT))
    check_shown_output("operate/change-cluster.md", "Changing a setting", site.with_ssh(writing + copying + installing))
    program = "from shardraft_router.blocking import open_router; open_router().put('large', bytes(2_000_000))"
    site.follow(result, f'python3 -c "{program}"\nshardraft delete large')


def replace_dead_machine(site):
    finding, adding, installing, removing, forgetting, check = blocks("operate/maintenance.md", "Replacing a machine")
    site.boot_with_wheel(6)
    site.network[3].run("ip link set eth0 down; systemctl stop --no-block shardraft-host@3")
    _, _, copying_settings, _, _ = blocks("operate/change-cluster.md", "Changing a setting")
    advice = re.search(r"copy that machine's settings file, and add (\S+) to (\S+)", site.follow(finding, adding))
    site.operator.run(copying_settings)
    site.operator.run(f"grep -qx {advice[1]} {advice[2]}")  # The page does what the warning asks for.
    check_shown_output("operate/maintenance.md", "Replacing a machine", site.follow(installing, removing, forgetting))
    site.network[6].run("grep -q 4_000_000 /etc/shardraft/settings.toml")
    hosts = site.follow(check)
    assert ("10.0.0.6:" in hosts, "10.0.0.3:" in hosts) == (True, False)


def test_three_machines_are_set_up_and_a_repeat_restarts_nothing(site):
    set_up(site)
    with site.checked_load():
        change_nothing(site)


def test_a_setting_is_changed_and_a_dead_machine_is_replaced_under_load(site):
    site.boot_with_wheel(*HOSTS)
    site.follow(INIT, FOUND)
    with site.checked_load():
        change_setting(site)
        replace_dead_machine(site)


def interrupt(site, command, kind, chance, lines_max):
    """Interrupt a rollout soon after a random line of its output. Returns whether it had not finished by then."""
    command = on_terminal(command) if kind in ("Ctrl-C", "hangup") else command
    with site.operator.start(f"setsid --wait sh -c {shlex.quote(f'echo $$; exec {command}')}") as rollout:
        pid = int(rollout.stdout.readline())
        output = "".join(rollout.stdout.readline() for _ in range(chance.randint(2, lines_max)))
        with suppress(subprocess.TimeoutExpired):
            rollout.wait(10 ** chance.uniform(-3, 0.5))
        if kind == "Ctrl-C":
            with suppress(BrokenPipeError):
                os.write(rollout.stdin.fileno(), b"\x03")
        elif kind == "kill on the machines":
            for number in HOSTS:
                site.network[number].run("systemctl kill --signal KILL test-sshd; systemctl restart test-sshd")
        else:
            site.operator.attempt(f"kill -TERM {pid}" if kind == "TERM" else f"kill -KILL -{pid}")
        output += f"<{kind}>\n{rollout.stdout.read()}"
    print(output)
    is_early = "Installed 3 machines" not in output
    assert "Traceback" not in output or "KeyboardInterrupt" in output
    assert not is_early or kind in ("hangup", "KILL") or "To continue it, run" in output
    return is_early


def check_machine(machine, number):
    """Check that the host could start with what is installed now, and that other users can read no copy of a key."""
    # The lock waits for an installation that has outlived its connection.
    machine.run(f"""exec 9> /run/shardraft-rollout.lock; flock 9
        command=$(sed -n 's/%i/{number}/g; s/^ExecStart=//p' /etc/systemd/system/shardraft-host@.service)
        systemd-run --quiet --collect --service-type oneshot --uid shardraft \
            --property EnvironmentFile=/etc/shardraft/host-{number}.env $command --check-start""")
    for path in key_copies(machine):
        machine.run(f"! setpriv --reuid nobody --regid nogroup --clear-groups test -x {path}")


def test_rollouts_are_interrupted_at_random_moments_under_load(site):
    chance = random.Random(int(os.environ.get("SEED", "1")))
    site.boot_with_wheel(*HOSTS)
    site.follow(INIT)
    assert interrupt(site, FOUND, "hangup", chance, 40)
    site.follow(FOUND, CHECK)
    with zipfile.ZipFile(shutil.copy(site.wheel, site.home), "a") as wheel:
        wheel.comment = b"another build"
    for number in HOSTS[1:]:  # One machine is enough to test the slow pip.
        site.add_environment(site.network[number], site.home / site.wheel.name)
    upgrade, former = f"{ROLLOUT} --wheel shardraft-*.whl", site.network[1].run("realpath /usr/local/bin/shardraft")
    # The first rounds end while the wheel is being installed.
    rounds = [(kind, 4) for kind in INTERRUPTIONS[:2]]
    for _ in range(int(os.environ.get("ROUNDS", "3"))):
        rounds += [(kind, 30) for kind in chance.sample(INTERRUPTIONS, len(INTERRUPTIONS))]
    with site.checked_load():
        for index, (kind, lines_max) in enumerate(rounds):
            assert lines_max >= 2, f"{kind} does not interrupt a rollout"
            site.operator.run(f"""for file in prod/*/host-*.env; do echo '# Round {index}' >> $file; done
                shardraft deploy update prod --renew 10.0.0.1,10.0.0.2,10.0.0.3 > /dev/null""")
            if not interrupt(site, upgrade, kind, chance, lines_max):
                rounds.append((kind, lines_max // 2))  # The rollout was quicker, so try an earlier moment.
            for number in HOSTS:
                check_machine(site.network[number], number)
        site.with_ssh(upgrade)
        assert " away " not in site.follow("shardraft health\nshardraft hosts")
    for number in HOSTS:
        machine, source = site.network[number], site.home / f"prod/10.0.0.{number}"
        for name in (f"host-{number}.env", f"host-{number}/tls.key", "gateway/tls.crt"):
            assert (machine.root / "etc/shardraft" / name).read_bytes() == (source / name).read_bytes()
        program = machine.run("realpath /usr/local/bin/shardraft")
        assert program != former
        assert program.strip() in machine.run("ps -ww -u shardraft -o args")
