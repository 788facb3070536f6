"""Part of ``make test-deploy``: runs docs/troubleshooting/revocation.md under real systemd. Needs root."""

import json
import re
import shutil

import pytest

from tests.deploy.manual import blocks
from tests.eventually import eventually
from tests.stages.deploy import test_systemd

START, SWITCH, FINISH = (step.splitlines()[0] for step in blocks("troubleshooting/revocation.md", "Replacing the CA"))
HOSTS, MACHINES = (1, 2, 3), (1, 2, 3, 4)
HTTP_STATUS = """
import ssl, sys, urllib.error, urllib.request
headers = {"Authorization": "Bearer " + open(sys.argv[1]).read().strip()}
request = urllib.request.Request("https://10.0.0.1:7480/v1/health", headers=headers)
try:
    print(urllib.request.urlopen(request, context=ssl.create_default_context(cafile="prod/ops/ca.crt")).status)
except urllib.error.HTTPError as error:
    print(error.code)
"""

installation, site = test_systemd.installation, test_systemd.site


@pytest.fixture
def cluster(site):
    """A running cluster. The admin ``former`` is revoked, and the directory ``copy`` is from before that."""
    run = site.operator.run
    machines = "--host 10.0.0.1,10.0.0.2,10.0.0.3 --learner 10.0.0.4 --archiver 10.0.0.4 --shards 2 --tokens"
    printed = run(f"shardraft deploy init prod {machines} --client former=admin --client other=write")
    for name in ("kept", "revoked"):
        run(f"shardraft tokens create {name} --file prod/tokens.json --grant read > {name}.secret")
    run("shardraft deploy update prod; cp -a prod copy; cp -a prod/former prod/other .")
    run("shardraft tokens revoke revoked --file prod/tokens.json; shardraft deploy update prod --forget former")
    site.install(*HOSTS, options="--found")
    site.install(4)
    run(re.search(r".* shardraft expect 101 archive$", printed, re.M)[0])
    site.await_health()
    (site.prod.parent / "http_status.py").write_text(HTTP_STATUS)
    return site


def write_with(site, certificates):
    return site.operator.attempt(f"shardraft put key value --certificates {certificates} --timeout 5")


def await_refusal(site, certificates, cause):
    eventually(lambda: cause in write_with(site, certificates).stdout, within_seconds=120)


def await_tokens(site):
    """Wait until the first gateway admits one access token, and check that it refuses the revoked one."""
    eventually(lambda: site.operator.attempt("python3 http_status.py kept.secret").stdout == "200\n", within_seconds=60)
    assert site.operator.run("python3 http_status.py revoked.secret") == "401\n"


def install_without_restart(site):
    def invocations():
        return [*site.invocations(*MACHINES), site.network[4].unit("shardraft-archive", "InvocationID")]

    before = invocations()
    for number in MACHINES:
        site.install(number)
    assert invocations() == before
    site.await_health()


def switch_and_finish(site):
    """Perform the last two steps. The first is installed."""
    site.operator.run(SWITCH)
    assert "install its directory first" in site.operator.run(FINISH, expected=3)
    install_without_restart(site)
    site.operator.run("cat prod/ca/ca.crt > former/ca.crt")
    await_refusal(site, "former", "revoked")
    site.operator.run(FINISH)
    install_without_restart(site)


def check_only_the_new_ca_counts(site):
    trusted, lists = ((site.prod / "ca" / name).read_text() for name in ("ca.crt", "ca.crl"))
    assert (trusted.count("BEGIN"), lists.count("BEGIN")) == (1, 1)
    for machine in site.network.machines.values():
        assert {path.read_text() for path in machine.root.glob("etc/shardraft/*/ca.crt")} == {trusted}
        assert {path.read_text() for path in machine.root.glob("etc/shardraft/*/ca.crl")} == {lists}
    # The former certificate is refused even if its holder trusts the new CA.
    site.operator.run("cat prod/ca/ca.crt >> other/ca.crt")
    assert write_with(site, "other").returncode != 0
    assert write_with(site, "prod/other").returncode == 0
    site.network[1].run("systemctl restart shardraft-host@1")
    site.network[4].run("systemctl restart shardraft-learner@101 shardraft-archive")
    eventually(lambda: site.ops("health").stdout == "healthy\n", within_seconds=300)
    await_tokens(site)


def test_the_ca_is_replaced_beside_a_load(cluster):
    with cluster.checked_load():
        cluster.operator.run(START)
        refusal = cluster.operator.run(SWITCH, expected=3)
        assert "10.0.0.1 could not confirm" in refusal
        install_without_restart(cluster)
        await_refusal(cluster, "former", "revoked")
        switch_and_finish(cluster)
    check_only_the_new_ca_counts(cluster)


def test_a_lost_directory_is_rebuilt_beside_a_load(cluster):
    copying, rebuilding = blocks("troubleshooting/revocation.md", "A lost deployment directory")
    rebuild, delete = rebuilding.splitlines()
    run, home = cluster.operator.run, cluster.prod.parent
    run("shardraft put lasting value --certificates prod/ops")
    described = json.loads((cluster.prod / "cluster.json").read_text())
    with cluster.checked_load():
        # The load keeps its certificate under the path prod/ops, until the rebuilt directory is installed.
        run("rm -r copy; mv prod lost; mkdir prod; cp -a lost/ops prod/; rm -r lost")
        for number in MACHINES:
            mkdir, fetch = copying.replace("10.0.0.1", f"10.0.0.{number}").splitlines()
            remote, local = re.fullmatch(r"ssh \S+ sudo (.*) \| (.*)", fetch).groups()
            cluster.network[number].run(f"{remote} > files.tar")
            shutil.copy(cluster.network[number].root / "root" / "files.tar", home)
            run(f"{mkdir}; {local} < files.tar")
        printed = run(rebuild.replace(" prod ", " rebuilt "))
        assert "warning" not in printed
        run(f"{delete}; cp -a rebuilt/10.* prod/")
        install_without_restart(cluster)
        run("cp -a rebuilt/. prod/; rm -r rebuilt; shardraft deploy update prod --client other=write")
        await_refusal(cluster, "former", "revoked")
        assert write_with(cluster, "other").returncode == 0
        switch_and_finish(cluster)
    check_only_the_new_ca_counts(cluster)
    assert cluster.ops("get lasting").stdout.strip() == "value"
    rebuilt = json.loads((cluster.prod / "cluster.json").read_text())
    assert [rebuilt[name] for name in ("id", "peers", "shards")] == [described["id"], described["peers"], 2]


def test_a_second_copy_is_refused_and_can_take_over_without_losing_a_revocation(cluster):
    (combining,) = blocks("troubleshooting/revocation.md", "A second copy")
    fetch, append, update = combining.splitlines()
    run = cluster.operator.run
    run("rm -r prod; mv copy prod; shardraft deploy update prod --forget other")
    run("shardraft tokens create later --file prod/tokens.json --grant read; shardraft deploy update prod")
    assert "does not descend" in cluster.install(1, expected=1)
    for output in cluster.install(*MACHINES, options="--force"):
        assert "do NOT apply yet" in output
        assert "the access token revoked stays revoked" in output
    await_refusal(cluster, "former", "revoked")
    await_tokens(cluster)
    remote = re.fullmatch(r"ssh \S+ sudo (.*)", fetch)[1]
    cluster.network[1].run(remote)
    shutil.copy(cluster.network[1].root / "root" / "installed.crl", cluster.prod.parent)
    run(f"{append}; {update}")
    install_without_restart(cluster)
    for name in ("former", "other"):
        await_refusal(cluster, name, "revoked")
