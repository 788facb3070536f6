"""Runs the Kubernetes pages of the manual in the lab, beside a checked load. Each story also works alone."""

import json
import re
import subprocess
import textwrap
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import yaml

from tests.containers import lab, network
from tests.containers.lab import HOME, ROOT, RUN, awaiting_health, refusal, shell, until
from tests.deploy.manual import blocks
from tests.upgrade.released import COMMITS

UPGRADE = "helm upgrade shardraft examples/deploy/chart --reset-then-reuse-values --wait"
HEALTH = "kubectl exec shardraft-1 -- shardraft health"
HOSTS = "kubectl exec shardraft-1 -- shardraft hosts --json --certificates /etc/shardraft/host"
APPLICATION = "kubectl exec application -- shardraft"
NODES = "-l kubernetes.io/hostname"
EXPANDABLE_CLASS = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: standard, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: lab
allowVolumeExpansion: true
"""


def listed(selection):
    """Return the objects that ``kubectl get`` selects, by name."""
    output = subprocess.check_output(lab.inside("kubectl", "get", "--output=json", *selection.split()))
    return {each["metadata"]["name"]: each for each in json.loads(output)["items"]}


def uids(selection="pods -l app=shardraft"):
    return {each["metadata"]["uid"] for each in listed(selection).values()}


def node_of(pod):
    return listed("pods")[pod]["spec"]["nodeName"]


def await_ready(count):
    until(f"[ $(kubectl get pods -l app=shardraft | grep -c '1/1 *Running') = {count} ]")


def delete_pods(names):
    """With several pods, kubectl's own wait can mistake a recreated pod for the deleted one, and never end."""
    shell(f"kubectl delete pod {names} --wait=false")
    until("! kubectl get pod -l app=shardraft -o yaml | grep deletionTimestamp")


def await_replicas_on(count):
    """Wait until the cluster has exactly ``count`` hosts, and the planner has given replicas to each."""
    check = f"import json, sys; sys.exit([h['replicas'] > 0 for h in json.load(sys.stdin)['hosts']] != [1] * {count})"
    until(f'{HOSTS} | python -c "{check}"')
    until(HEALTH)


def forwarded(forward, script):
    """Run ``script`` while the command ``forward`` runs in the background."""
    listening = f"until ss -Hltn sport = {forward.split()[-1]} | grep -q .; do kill -0 $!; sleep 0.5; done"
    return shell(f"{forward.strip()} >/dev/null 2>&1 &\ntrap 'kill $!' EXIT\n{listening}\n{script}")


def refused_rollback(revision=""):
    """Return the output of a rollback that must fail, after following its advice to clear the pending revision."""
    output = refusal(f"helm rollback shardraft {revision}")
    shell(re.search(r"clear it with: (.+?)\)", output)[1])
    return output


def start_application(image="local", resources="{}"):
    (application,) = blocks("deploy/kubernetes.md", "Connecting an application")
    application = application.replace("      env:", f"      resources: {resources}\n      env:")
    shell(application.replace("shardraft:local", f"shardraft:{image}").replace("color blue", "color blue --timeout 60"))


@contextmanager
def checked_load(*http_names):
    """Run the application during the block. No call may fail, and no lock may be lost."""
    program = (ROOT / "tests/containers/load.py").read_text()
    command = lab.inside("kubectl", "exec", "-i", "application", "--", "python3", "-c", program, *http_names)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "running\n"
        try:
            yield
        finally:
            print("load:", output := process.communicate(timeout=120)[0])
    report = json.loads(output)
    assert report["failures"] == []
    assert report["calls"]["add"] > 0


@pytest.fixture
def empty_lab():
    with lab.running():
        yield


@pytest.fixture(scope="class")
def installed():
    certify, install, check = blocks("deploy/kubernetes.md", "Installing")
    with lab.running():
        # Without the planner's usual pauses, scaling takes minutes less.
        (HOME / "quick.toml").write_text("[planner]\nsettle_ms = 1000\nmanual_ms = 1000\n")
        shell("kubectl label namespace default pod-security.kubernetes.io/warn=restricted")
        shell("kubectl apply -f -", EXPANDABLE_CLASS)
        result = lab.attempt(f"{certify}{install.strip()} --set-file settings=quick.toml")
        assert result.returncode == 0
        assert "PodSecurity" not in result.stderr
        until(check.strip())  # A replica may still be catching up when Helm returns.
        start_application()
        yield


@pytest.mark.usefixtures("installed")
class TestRelease:
    def test_a_laptop_connects_as_the_manual_and_the_notes_say(self):
        forward, use = blocks("deploy/kubernetes.md", "Connecting from your computer")
        domains = re.findall(r"svc:7400 .*?(node-\d)", forwarded(forward, use))
        assert domains == [node_of(f"shardraft-{number}") for number in (1, 2, 3)]
        assert len(set(domains)) == 3
        notes = shell("helm get notes shardraft")
        *_, forward, use = map(textwrap.dedent, re.findall(r"(?m)(?:^  .*\n)+", notes))
        forwarded(forward, use + "shardraft backup laptop.backup")

    def test_fixed_values_cannot_change(self):
        for value in (
            "founders=5,hosts.replicas=5",
            "shards=9",
            "partitioning=range",
            "tls.mode=none",
            "hosts.storageClass=fast",
            "fullnameOverride=store",
        ):
            assert "fixed at installation" in refusal(f"{UPGRADE} --set {value}")

    def test_a_fresh_checkout_does_not_replace_the_ca(self):
        certify, _, _ = blocks("deploy/kubernetes.md", "Installing")
        secrets = listed("secrets")
        assert "already exists" in refusal(f"mkdir fresh; cd fresh; {certify}")
        assert listed("secrets") == secrets

    def test_a_typo_in_the_settings_changes_nothing(self):
        (HOME / "typo.toml").write_text("[limits]\nstate_byte_max = 100_000_000_000\n")
        before = uids(), listed("configmaps")
        for strategy in ("RollingUpdate", "OnDelete"):
            output = refusal(f"{UPGRADE} --set-file settings=typo.toml --set hosts.updateStrategy={strategy}")
            assert "state_byte_max" in output
        assert "state_byte_max" in refused_rollback()
        assert (uids(), listed("configmaps")) == before

    def test_the_volumes_grow(self):
        enlarge, replace = blocks("operate/kubernetes-operations.md", "Enlarging the volumes")
        before = uids(), uids("pvc")
        assert "Enlarging the volumes" in refusal(f"{UPGRADE} --set hosts.storage=50Gi")
        with checked_load("shardraft-http"):
            shell(enlarge + replace)
        claims = [*listed("pvc").values(), *listed("statefulsets")["shardraft"]["spec"]["volumeClaimTemplates"]]
        assert {each["spec"]["resources"]["requests"]["storage"] for each in claims} == {"50Gi"}
        assert (uids(), uids("pvc")) == before

    def test_an_interrupted_upgrade_can_be_repeated(self):
        (clear,) = blocks("operate/kubernetes-operations.md", "An interrupted upgrade")
        has_begun = "kubectl wait --for=create --timeout=2m job/shardraft-pre-upgrade"
        shell(f"{UPGRADE} >/dev/null 2>&1 &\n{has_begun}\nkill -KILL $!")
        assert "another operation" in refusal(UPGRADE)
        assert "STATUS: deployed" in shell(clear + UPGRADE)

    def test_a_renewal_and_an_upgrade_with_cached_names(self):
        renew, copy = blocks("operate/kubernetes-operations.md", "Renewing certificates")
        (upgrade,) = blocks("operate/kubernetes-operations.md", "Upgrading")
        pods = uids()
        network.CACHE_SECONDS_FILE.write_text("600")  # No answer expires, so a slow start cannot hide a stale one.
        with checked_load("shardraft-http"):
            shell("kubectl create namespace shop")
            shell(quoted_command("kubectl create secret generic shardraft-client").replace("NAMESPACE", "shop"))
            shell(renew + copy)
            copied, renewed = (listed(f"secrets -n {each}")["shardraft-client"] for each in ("shop", "default"))
            assert copied["data"].items() >= renewed["data"].items()
            until("[ $(kubectl logs shardraft-1 | grep -c certificates-loaded) -gt 1 ]")
            shell(upgrade)
            until(HEALTH)
        network.CACHE_SECONDS_FILE.write_text("30")
        assert not pods & uids()
        assert not re.search(r"shardraft-\d killed", (RUN / "events.log").read_text())

    def test_a_pod_template_adds_access_tokens(self):
        create, upgrade, request = blocks("deploy/kubernetes.md", "Adding to the pods")
        forward, _ = blocks("deploy/kubernetes.md", "Connecting from your computer")
        request = request.replace("SECRET", shell(create).split()[0])
        with checked_load("shardraft-http"):
            shell(upgrade)
            until(HEALTH)
        assert "revision" in forwarded(forward, request)
        assert "403" in forwarded(forward, request.replace("shop/", "").replace("--fail", "-w %{http_code}"))
        assert shell("kubectl exec shardraft-1 -- printenv SHARDRAFT_HOST_LOG_LEVEL") == "info\n"
        assert listed("pods")["shardraft-1"]["spec"]["serviceAccountName"] == "store"

    def test_two_nodes_drain_at_once(self):
        (drain,) = blocks("operate/kubernetes-operations.md", "Draining a node")
        nodes = sorted({node_of(f"shardraft-{number}") for number in (1, 2, 3)} - {node_of("application")})[:2]
        pods = uids()
        with checked_load("shardraft-http"), ThreadPoolExecutor() as pool:
            list(pool.map(shell, [drain.replace("node-1", node) for node in nodes]))
            await_ready(3)
        shell(f"kubectl uncordon {NODES}")
        until(HEALTH)
        assert len(pods & uids()) == 1

    def test_a_lost_volume_is_refilled(self):
        replace, _ = blocks("operate/kubernetes-operations.md", "A lost volume")
        claims = uids("pvc")
        with checked_load("shardraft-http"):
            shell(replace)
            await_replicas_on(3)
        assert len(claims - uids("pvc")) == 1

    def test_a_pod_that_is_deleted_by_force_is_refilled_on_another_node(self):
        replace, force = blocks("operate/kubernetes-operations.md", "A lost volume")
        claims = uids("pvc")
        shell(f"kubectl cordon {node_of('shardraft-2')}")
        shell(replace.replace("kubectl delete pod shardraft-2\n", force) + f"kubectl uncordon {NODES}")
        await_replicas_on(3)
        assert len(claims - uids("pvc")) == 1

    def test_a_host_that_is_down_needs_the_override(self):
        correct, replace, finish = blocks("operate/kubernetes-operations.md", "Upgrading while a host is down")
        with checked_load("shardraft-http"):
            shell(f"{UPGRADE} --wait=hookOnly --set hosts.updateStrategy=OnDelete,hosts.resources.requests.memory=1Ti")
            shell("kubectl delete pod shardraft-1; kubectl wait --for=create --timeout=5m pod/shardraft-1")
            pods = uids()
            assert "a host is down in shardraft-1" in refusal(finish)
            shell(correct)
            assert uids() == pods
            shell(replace)
            until(HEALTH)
            shell(finish)
            until(HEALTH)
        assert not pods & uids()

    def test_the_last_survivor_is_not_evicted(self):
        shell(f"kubectl cordon {NODES}")
        delete_pods("shardraft-2 shardraft-3")
        drain = f"kubectl drain {node_of('shardraft-1')} --pod-selector app=shardraft --delete-emptydir-data"
        for ready in (1, 0):
            await_ready(ready)
            assert "disruption budget" in refusal(f"{drain} --timeout=9s")
        shell(f"kubectl uncordon {NODES}")
        await_ready(3)
        until(HEALTH)

    def test_learners_scale_0_3_1(self):
        (scale,) = blocks("operate/kubernetes-operations.md", "Scaling reads")
        with checked_load("shardraft-http"):
            shell(scale)
            with checked_load("shardraft-learner-http"):
                shell(scale.replace("=3", "=1") + UPGRADE)
                until("[ $(kubectl get pods -l app=shardraft-learner -o name | wc -l) = 1 ]")
        assert listed("deployments")["shardraft-learner"]["spec"]["replicas"] == 1
        until(HEALTH)

    def test_hosts_scale_3_5_3_5(self):
        (grow,) = blocks("operate/kubernetes-operations.md", "Adding hosts")
        drain, shrink = blocks("operate/kubernetes-operations.md", "Removing hosts")
        founders = uids()
        revision = json.loads(shell("helm get metadata shardraft --output json"))["revision"]
        with checked_load("shardraft-http"):
            shell(grow)
            await_replicas_on(5)
            claims = uids("pvc")
            assert " ".join(drain.replace("\\", "").split()[1:]) in refusal(shrink)
            assert "still uses shardraft-4" in refused_rollback(revision)
            shell(drain + shrink)
            await_replicas_on(3)
            assert uids("pvc") == claims
            shell(re.search(r"kubectl -n default delete pvc [\w -]+", refusal(grow))[0])
            # The new pods find no node, so Helm times out. The pod of a hook would find none either.
            refusal(f"kubectl cordon {NODES}; {grow.strip()} --no-hooks --timeout=10s")
            assert listed("statefulsets")["shardraft"]["spec"]["replicas"] == 5
            shell(f"kubectl uncordon {NODES}; {grow}")
            await_replicas_on(5)
        assert founders < uids()

    def test_a_daily_backup_is_restored(self):
        claim, enable, take = blocks("operate/kubernetes-operations.md", "Daily backups")
        stop, fetch, restore, start = blocks("operate/kubernetes-operations.md", "Restoring")
        shell(f"{claim}{enable}{take}{APPLICATION} put color red")
        shell(stop + fetch)
        refusal("head -c 100 monday.backup | kubectl exec -i shardraft-1 -- sh /etc/shardraft/files/restore.sh")
        assert "data" in shell("kubectl exec shardraft-1 -- ls").split()
        shell(restore + start + "kubectl rollout status deployment/shardraft-learner")
        assert "would stop all hosts" in refused_rollback()
        assert until(f"{APPLICATION} get color").strip() == "blue"


@pytest.mark.usefixtures("empty_lab")
def test_a_trial_in_another_namespace_gains_a_process_and_a_daemon_set_and_is_reinstalled():
    (trial,) = blocks("deploy/kubernetes.md", "A trial without TLS")
    (uninstall,) = blocks("deploy/kubernetes.md", "Uninstalling")
    trial = awaiting_health(trial)
    shell("kubectl create namespace shop; kubectl config set-context --current --namespace=shop")
    assert "TLS is off" in shell(trial + "kubectl exec trial-1 -- shardraft put color blue")
    shell(uninstall.replace("shardraft", "trial") + trial)
    upgrade = UPGRADE.replace("shardraft", "trial")
    shell("kubectl label node node-1 role=reader")
    shell(f"{upgrade} --set hosts.processes=2,learners.kind=DaemonSet,learners.nodeSelector.role=reader")
    assert until("kubectl exec daemonset/trial-learner -- shardraft get color --stale").strip() == "blue"
    until("kubectl exec trial-1 -- shardraft hosts | grep '1001 .* up '")
    hosts = "shardraft hosts --json --endpoint http://localhost:7480"
    output = forwarded("kubectl port-forward service/trial-http 7480", hosts)
    assert [host["state"] for host in json.loads(output)["hosts"]] == ["up", "up"]
    assert "cannot be lowered" in refusal(f"{upgrade} --set hosts.processes=1")


def quoted_command(start):
    """Return the first command in the prose of the page on installing that begins with ``start``."""
    return re.search(rf"`({start}[^`]*)`", (ROOT / "docs/deploy/kubernetes.md").read_text())[1]


@pytest.mark.usefixtures("empty_lab")
def test_an_installation_that_timed_out_is_diagnosed_and_repeated():
    certify, install, check = blocks("deploy/kubernetes.md", "Installing")
    shell(f"{certify}kubectl cordon node-{{3..6}}")
    refusal(f"{install.strip()} --set hosts.storage=1Gi --timeout=20s")
    assert "shardraft-hosts" in shell(quoted_command("kubectl get secrets"))
    until("[ $(kubectl get pods -l app=shardraft | grep -c Running) = 2 ]")
    states = {status: name for name, _, status, *_ in map(str.split, shell("kubectl get pods").splitlines())}
    for start, state, expected in (
        ("kubectl describe pod", "Pending", "FailedScheduling"),
        ("kubectl logs", "Running", f"check these hosts: {states['Pending'][-1]}"),
    ):
        until(f"{quoted_command(start).replace('shardraft-1', states[state])} | grep '{expected}'")
    shell(f"kubectl uncordon {NODES}")
    assert "STATUS: failed" in shell("helm status shardraft")
    shell(quoted_command("helm uninstall"))
    shell(quoted_command("kubectl delete pvc"))
    assert "STATUS: deployed" in shell(install)
    until(check.strip())
    assert {each["spec"]["resources"]["requests"]["storage"] for each in listed("pvc").values()} == {"20Gi"}


@pytest.mark.usefixtures("empty_lab")
def test_two_emptied_pods_are_restored_from_the_third():
    certify, install, _ = blocks("deploy/kubernetes.md", "Installing")
    stop, _, restore, start = blocks("operate/kubernetes-operations.md", "Restoring")
    shell(f"{certify}{install.strip()} --set hosts.processes=2,learners.replicas=1")
    start_application()
    backup = """
        export SHARDRAFT_CERTIFICATES=certificates/shardraft-admin SHARDRAFT_ENDPOINT=localhost:7400,localhost:7401
        shardraft backup --stale monday.backup
    """
    for _ in range(2):  # The second time, the cluster has an id that the empty pods cannot derive from their options.
        until(HEALTH)
        shell("kubectl delete pvc data-shardraft-{1,2} --wait=false")
        delete_pods("shardraft-{1,2}")
        until("kubectl logs shardraft-1 | grep rejoin-waits")
        forwarded("kubectl port-forward shardraft-3 7400 7401", backup)
        shell(stop + restore + start + "kubectl rollout status deployment/shardraft-learner; rm monday.backup")
        assert until("kubectl exec deployment/shardraft-learner -- shardraft get color --stale").strip() == "blue"


CERTIFICATE_KIND = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: certificates.cert-manager.io}
spec:
  group: cert-manager.io
  scope: Namespaced
  names: {kind: Certificate, plural: certificates}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
NEW_CERTIFICATE = "openssl req -config /dev/null -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"


def issue(spec):
    """Create the Secret of a Certificate, as cert-manager's CA issuer would."""
    fields = {"URI": "uris", "DNS": "dnsNames", "IP": "ipAddresses"}
    names = ",".join(f"{kind}:{name}" for kind, field in fields.items() for name in spec.get(field, []))
    usages = ",".join(usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth"))
    shell(f"""
        {NEW_CERTIFICATE} -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt -subj /CN={spec["commonName"]} \\
          -addext basicConstraints=critical,CA:FALSE -addext keyUsage=critical,digitalSignature \\
          -addext extendedKeyUsage={usages} -addext subjectAltName={names}
        kubectl create secret generic {spec["secretName"]} --from-file=ca.crt,tls.crt,tls.key
        kubectl annotate secret {spec["secretName"]} cert-manager.io/uri-sans={",".join(spec["uris"])}
    """)


def imitate_cert_manager():
    shell("kubectl apply -f -", CERTIFICATE_KIND)
    shell("kubectl apply -f -", CERTIFICATE_KIND.replace("certificate", "issuer").replace("Certificate", "Issuer"))
    until("kubectl get certificates,issuers")
    extensions = "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign"
    shell(f"{NEW_CERTIFICATE} -subj /CN=issuer -keyout ca.key -out ca.crt {extensions}")


def issue_missing_secrets():
    secrets = listed("secrets")
    for name, certificate in listed("certificates").items():
        if name not in secrets and not certificate["spec"].get("isCA"):
            issue(certificate["spec"])


def cluster_name():
    return shell(quoted_command("kubectl get certificate")).split("/")[2]


@pytest.mark.usefixtures("empty_lab")
def test_certificates_come_from_cert_manager():
    issuer, install = blocks("deploy/kubernetes.md", "Certificates from cert-manager")
    imitate_cert_manager()
    shell(issuer + install.replace("--wait", "--set learners.replicas=1"))
    issue_missing_secrets()
    await_ready(3)
    shell("kubectl rollout status deployment/shardraft-learner")
    start_application()
    until(HEALTH)
    with checked_load("shardraft-learner-http.default.svc"):
        shell(UPGRADE)


SHARED_ISSUER = "--set tls.mode=certManager,tls.issuerRef.name=company,tls.issuerRef.kind=ClusterIssuer"


def identities():
    kinds = ("services", "statefulsets", "deployments", "pdb", "pvc", "certificates")
    items = [each for kind in kinds for each in listed(kind).values()]
    return {each["metadata"]["uid"]: (each["spec"].get("selector"), each["spec"].get("uris")) for each in items}


def install_release(version):
    """Install the chart and the image of an earlier version, with an application of that version."""
    archive = ["git", "archive", "--prefix=chart/", f"--output={HOME}/{version}.tgz"]
    subprocess.run([*archive, f"{COMMITS[version]}:examples/deploy/chart"], cwd=ROOT, check=True)
    imitate_cert_manager()
    shell(f"helm install shardraft {version}.tgz {SHARED_ISSUER} --set image=shardraft:{version},learners.replicas=1")
    issue_missing_secrets()
    await_ready(3)
    start_application(version)
    until(HEALTH)


@pytest.mark.usefixtures("empty_lab")
def test_a_release_of_0_11_0_keeps_its_data_names_selectors_and_clients():
    (upgrade,) = blocks("operate/kubernetes-operations.md", "Upgrading")
    install_release("0.11.0")
    before, pods = identities(), uids()
    with checked_load("shardraft-http"):
        shell(f"{upgrade.strip()} --set commonLabels.team=shop")
        until(HEALTH)
    assert identities() == before
    assert not pods & uids()
    assert shell(f"{APPLICATION} get color").strip() == "blue"


@pytest.mark.usefixtures("empty_lab")
def test_a_release_of_0_8_0_keeps_its_data_and_names_if_all_its_hosts_stop():
    (upgrade,) = blocks("operate/kubernetes-operations.md", "Upgrading")
    stop, _, _, start = blocks("operate/kubernetes-operations.md", "Restoring")
    (uninstall,) = blocks("deploy/kubernetes.md", "Uninstalling")
    read = "kubectl exec shardraft-1 -- shardraft get color"
    install_release("0.8.0")
    before, pods = identities(), uids()
    output = refusal(f"{UPGRADE} --set fullnameOverride=store")
    assert 'would found an empty store. If "store" is a second store, upgrade without it first' in output
    assert 'Set it to "shardraft"' in refusal(f"{UPGRADE} --set tls.clusterName=other")
    assert "shardraft-pre-upgrade" in shell(UPGRADE.replace("reset-then-", "") + " --dry-run=server")
    assert "runs shardraft 0.10.0 or earlier" in refusal(upgrade)
    assert pods <= uids()
    shell(stop.replace("restoring=true", "restoring=true --set image=shardraft:next").strip().rpartition("\n")[0])
    shell(start)
    assert identities() == before
    assert until(read).strip() == "blue"

    # The cluster name lasts as long as the Secrets, and the data outlasts both.
    install = f"helm install shardraft examples/deploy/chart {SHARED_ISSUER}"
    assert "shardraft://shardraft/host/any" in shell(f"{uninstall}{install} --dry-run=server")
    shell(f"{quoted_command('kubectl delete secret')}; {install}")
    assert cluster_name() == "shardraft.default"
    issue_missing_secrets()
    await_ready(3)
    assert until(read).strip() == "blue"


def sync(options):
    """Render and apply the chart in Argo CD's order. Returns the log of a hook that failed, or None."""
    objects = list(yaml.safe_load_all(shell(f"helm template shardraft examples/deploy/chart {options}")))
    for hook in ("pre-upgrade", None, "post-upgrade"):
        phase = [each for each in objects if each["metadata"].get("annotations", {}).get("helm.sh/hook") == hook]
        shell("kubectl apply -f -", yaml.safe_dump_all(phase))
        if hook:
            job = f"job/shardraft-{hook}"
            result = until(f"kubectl get {job} -o jsonpath={{.status.conditions[*].type}} | grep -E 'Complete|Failed'")
            log = shell(f"kubectl logs {job}; kubectl delete {job}")
            if "Failed" in result:
                return log
        else:
            issue_missing_secrets()
            shell("kubectl rollout status statefulset/shardraft; kubectl rollout status deployment/shardraft-learner")
    return None


@pytest.mark.usefixtures("empty_lab")
def test_syncs_in_the_order_of_argo_cd_under_a_quota_on_limits():
    (values,) = blocks("deploy/kubernetes.md", "Labels and resources")
    imitate_cert_manager()
    shell(f"{values}kubectl create quota limits --hard=limits.cpu=16,limits.memory=32Gi")
    until("kubectl get quota limits -o jsonpath={.status.used} | grep limits")
    assert "must specify limits" in refusal("kubectl run unlimited --image=shardraft:local")
    (HOME / "quick.toml").write_text("[planner]\nsettle_ms = 1000\n")
    options = f"--values team.yaml {SHARED_ISSUER} --set learners.autoscaled=true --set-file settings=quick.toml"
    assert sync(options) is None
    start_application(resources='{limits: {cpu: "1", memory: 1Gi}}')
    until(HEALTH)
    pods = uids()
    with checked_load("shardraft-http"):
        shell("kubectl scale deployment/shardraft-learner --replicas=2")
        assert sync(f"{options} --set image=shardraft:next") is None
        until(HEALTH)
    assert not pods & uids()
    assert listed("deployments")["shardraft-learner"]["spec"]["replicas"] == 2
    shell("kubectl scale deployment/shardraft-learner statefulset/shardraft --replicas=0")
    until("! kubectl get pods | grep ^shardraft-")
    assert "Refused" in sync(options)


@pytest.mark.usefixtures("empty_lab")
def test_an_application_gains_two_stores_as_dependencies_and_cannot_rename_them():
    shell("helm create shop; helm install shop shop --set replicaCount=0; cp -r examples/deploy/chart shop/charts/")
    chart = yaml.safe_load((HOME / "shop/Chart.yaml").read_text())

    def upgrade_to(**names_by_alias):
        dependencies = [{"name": "shardraft", "version": "*", "alias": alias} for alias in names_by_alias]
        (HOME / "shop/Chart.yaml").write_text(json.dumps(chart | {"dependencies": dependencies}))
        store = {"tls": {"mode": "none"}, "founders": 1, "hosts": {"replicas": 1}}
        values = {alias: store | {"fullnameOverride": name} for alias, name in names_by_alias.items()}
        (HOME / "stores.json").write_text(json.dumps(values))
        return "helm upgrade shop shop --set replicaCount=0 --values stores.json --wait"

    shell(upgrade_to(carts="carts"))
    until("kubectl exec carts-1 -- shardraft health")
    shell(upgrade_to(carts="carts", orders="orders"))
    until("kubectl exec orders-1 -- shardraft put color blue")
    assert "Set fullnameOverride=orders" in refusal(upgrade_to(carts="carts", orders="sales"))
    assert "set fullnameOverride=orders" in refusal(upgrade_to(carts="carts", sales="sales"))
    shell(upgrade_to(carts="carts", sales="orders"))
    assert until("kubectl exec orders-1 -- shardraft get color").strip() == "blue"
    shell(upgrade_to(carts="carts", sales="orders", users="users") + " --dry-run=server")


@pytest.mark.usefixtures("empty_lab")
@pytest.mark.parametrize("processes", [1, 2])
def test_the_manifest_replaces_that_of_0_11_0(processes):
    certify, apply, check = blocks("deploy/kubernetes.md", "Without Helm")
    (evict,) = blocks("deploy/kubernetes.md", "Applying a changed manifest")
    path = "examples/deploy/statefulset.yaml"

    def apply_edited(text):
        shell(apply.replace(path, "-"), text.replace('PROCESSES, value: "1"', f'PROCESSES, value: "{processes}"'))

    shell(certify.replace("--processes 1", f"--processes {processes}"))
    former = subprocess.check_output(["git", "show", f"{COMMITS['0.11.0']}:{path}"], cwd=ROOT, text=True)
    apply_edited(former.replace("shardraft:local", "shardraft:0.11.0"))
    await_ready(3)
    start_application("0.11.0")
    until(f"{APPLICATION} health")
    pods = uids()
    with checked_load():
        apply_edited((ROOT / path).read_text())
        assert uids() == pods
        shell(evict)
        await_ready(3)
        until(HEALTH)
    shell(awaiting_health(check))
    cluster = json.loads(shell(f"{HOSTS}-1"))
    expected = {f"shardraft-{pod}.default.svc:{7400 + index}" for pod in (1, 2, 3) for index in range(processes)}
    assert {host["endpoint"] for host in cluster["hosts"]} == expected
    assert len(cluster["machines"]) == 3
    assert shell(f"{APPLICATION} get color").strip() == "blue"
