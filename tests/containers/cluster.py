"""Process 1 of the lab: starts the control plane and the imitations, and ends with its standard input."""

import json
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.containers import api, kubelet, network, volumes
from tests.containers.api import OBJECTS, in_background, pause, sh

NODES = 6
ETCD = "http://127.0.0.1:2379"
API_SERVER = f"""
    kube-apiserver --etcd-servers={ETCD} --cert-dir=certs --bind-address=127.0.0.1 --advertise-address={network.NODE}
    --token-auth-file=tokens.csv --service-account-issuer=lab --service-account-key-file=accounts.key
    --service-account-signing-key-file=accounts.key --service-cluster-ip-range={network.SERVICES}
    --endpoint-reconciler-type=none --disable-admission-plugins=TaintNodesByCondition,ServiceAccount
    --enable-priority-and-fairness=false
"""
CONTROLLERS = (
    "statefulset,deployment,replicaset,daemonset,job,cronjob,disruption,endpointslice,garbagecollector,"
    "serviceaccount,namespace,persistentvolume-binder,pvc-protection,pv-protection,resourcequota"
)


def start(command):
    with open(f"{command.split()[0]}.log", "w") as log:
        return subprocess.Popen(command.split(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def start_control_plane():
    server = {"server": "https://127.0.0.1:6443", "certificate-authority": str(api.SERVER_CERTIFICATE)}
    config = {
        "clusters": [{"name": "lab", "cluster": server}],
        "users": [{"name": "lab", "user": {"token": api.TOKEN}}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        "current-context": "lab",
    }
    Path("kubeconfig").write_text(json.dumps(config))
    Path("tokens.csv").write_text(f"{api.TOKEN},admin,admin,system:masters\n")
    sh("openssl ecparam -name prime256v1 -genkey -noout -out accounts.key")
    start(f"etcd --data-dir=/run/etcd --listen-client-urls={ETCD} --advertise-client-urls={ETCD}")
    process = start(API_SERVER)
    while process.poll() is None:
        with suppress(OSError):
            if api.call("GET", "/readyz"):
                break
        pause(0.5)
    assert process.returncode is None, "see kube-apiserver.log"
    common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
    start(f"kube-controller-manager {common} --controllers={CONTROLLERS} --pvclaimbinder-sync-period=2s")
    start(f"kube-scheduler {common}")


def add_node(number):
    name = f"node-{number}"
    labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": f"zone-{(number + 1) // 2}"}
    status = {
        "capacity": {"cpu": "8", "memory": "16Gi", "pods": "50"},
        "conditions": [{"type": "Ready", "status": "True"}],
        "addresses": [{"type": "InternalIP", "address": network.NODE}],
    }
    assert api.call("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})


def handle_new_objects():
    handled = set()
    while True:
        work = [(claim, volumes.provision) for claim in OBJECTS["persistentvolumeclaims"].values()]
        work += [(pod, kubelet.run_pod) for pod in OBJECTS["pods"].values() if "nodeName" in pod["spec"]]
        for item, handle in work:
            if item["metadata"]["uid"] not in handled:
                handled.add(item["metadata"]["uid"])
                in_background(handle, item)
        pause()


def run():
    try:
        sh("mount -t tmpfs none /run")
        network.set_up()
        start_control_plane()
        for number in range(1, NODES + 1):
            add_node(number)
        api.call("POST", "/api/v1/namespaces", {"metadata": {"name": "docker"}})
        for kind in OBJECTS:
            in_background(api.watch, kind)
        for service in (network.serve_names, network.route_services, kubelet.serve_logs):
            in_background(service)
        print("ready", flush=True)
        handle_new_objects()
    except Exception:
        sys.excepthook(*sys.exc_info())
        os._exit(1)


if __name__ == "__main__":
    assert os.getpid() == 1, "the lab changes mounts, so it needs its own namespaces"
    assert not subprocess.check_output(["ip", "route"]), "the lab must have no route out"
    in_background(run)
    sys.stdin.read()
    os._exit(0)
