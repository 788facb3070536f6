"""The chart's refusals that depend on what is installed. These tests need Helm, but no lab."""

import json
import re
import shlex

import pytest

from tests.stages.containers.mock_api import mock_api
from tests.stages.containers.test_chart import CERT_MANAGER, pod_of, rendered, run

FIVE_PODS = "--set hosts.replicas=5"
VOLUME = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data-store-1"}}


def refusal(arguments, installed=()):
    """Return why Helm refuses the values if Kubernetes has the objects ``installed``, or ""."""
    with mock_api(list(installed)) as url:
        server = f"--kube-apiserver={url} --dry-run=server --disable-openapi-validation --take-ownership"
        result = run(f"helm template store chart {server} {arguments}")
    assert not result.returncode or "execution error" in result.stderr, result.stderr
    return result.stderr if result.returncode else ""


def grants_file(tmp_path, suffix, grants):
    path = tmp_path / "values.json"
    path.write_text(json.dumps({"tls": {f"{suffix}Grants": grants}}))
    return f"{CERT_MANAGER} --values {path}"


def test_a_new_store_of_five_pods_needs_one_of_the_two_choices():
    choices = re.findall(r"--set \S+", refusal(FIVE_PODS))
    assert [choice[-1] for choice in choices] == ["5", "3"]
    assert [refusal(f"{FIVE_PODS} {choice}") for choice in choices] == ["", ""]
    assert "choose the number of voters" in refusal(f"{FIVE_PODS} --set founders=5")


def test_a_smaller_a_growing_and_a_reinstalled_store_need_no_choice():
    assert refusal("--set hosts.replicas=4,hosts.processes=2,learners.replicas=5") == ""
    assert refusal(f"{FIVE_PODS} --is-upgrade", rendered("store").values()) == ""
    assert refusal(FIVE_PODS, [VOLUME]) == ""


def test_without_lookups_the_hook_gets_the_refusal_for_a_new_store():
    def hook_options(values):
        return pod_of(rendered(f"store {values}")["Job/store-pre-upgrade"])["spec"]["containers"][0]["command"][3:]

    assert "--refusal-if-new=with 5 pods, choose" in hook_options(FIVE_PODS)[-1]
    assert "--refusal-if-new" not in str(hook_options(f"{FIVE_PODS},hosts.env.SHARDRAFT_HOST_VOTERS=3"))


def test_the_checking_hooks_read_the_installed_settings():
    objects = rendered("store")
    for event in ("pre-upgrade", "pre-rollback"):
        spec = pod_of(objects[f"Job/store-{event}"])["spec"]
        assert {"name": "installed", "configMap": {"name": "store", "optional": True}} in spec["volumes"]
        assert "/etc/shardraft/installed" in [each["mountPath"] for each in spec["containers"][0]["volumeMounts"]]


@pytest.mark.parametrize("suffix", ["client", "gateway"])
@pytest.mark.parametrize(
    ("former", "new", "dropped"),
    [
        ([], ["read"], "write"),
        (["write:shop/"], ["write:shop/a/"], "write:shop/"),
        (["read:config/", "admin:é&/"], ["write"], "admin:é&/"),
        (["read:a/", "write:b/"], ["read:c/"], "read:a/, write:b/"),
    ],
)
def test_a_certificate_loses_a_right_only_with_the_named_value(tmp_path, suffix, former, new, dropped):
    installed = rendered(f"store {grants_file(tmp_path, suffix, former)}").values()
    values = grants_file(tmp_path, suffix, new)
    text = refusal(values, installed)
    assert f"store-{suffix} would lack {dropped}, which" in text
    advice = " ".join(shlex.split(re.search(r"--set '.*'", text)[0]))
    assert refusal(f"{values} {advice}", installed) == ""
    assert refusal(f"{values} --set tls.keepFormer.{suffix}={{read:other/}}", installed) == text


@pytest.mark.parametrize(
    ("former", "new"),
    [([], []), (["read:a b+é%/"], ["read:a b+é%/"]), (["read:a/", "write:b/c/"], ["write:b/", "read"]), (["read"], [])],
)
def test_a_certificate_keeps_or_gains_rights_without_that_value(tmp_path, former, new):
    installed = rendered(f"store {grants_file(tmp_path, 'client', former)}").values()
    assert refusal(grants_file(tmp_path, "client", new), installed) == ""


def test_the_secret_of_an_uninstalled_release_counts_as_the_former_certificate(tmp_path):
    metadata = {"name": "store-client", "annotations": {"cert-manager.io/uri-sans": "shardraft://store/write"}}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}
    values = grants_file(tmp_path, "client", ["read"])
    assert refusal(values) == ""
    assert "would lack write" in refusal(values, [secret])
