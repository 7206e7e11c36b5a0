"""What installs and upgrades do to the TLS of the bundled etcd. No pod runs in these tests."""

import json
import subprocess
from functools import partial

import pytest

from tests.e2e.kubernetes.programs import CommandFailed
from tests.integration.helm.charts import CHART, example, merged

NAMESPACE = "host-network"
HOST_NETWORK = "--set=agent.hostNetwork=true"
# No node has this label, so other tests' kubelets never get these pods.
NOWHERE = {each: {"nodeSelector": {"pool": "none"}} for each in ("agent", "controller", "etcd")}
NO_VOLUMES = {"etcd": {"storageClass": "none"}, "runDirectory": {"existingClaim": "none"}}


def values(name):
    return merged(example(name), merged(NOWHERE, NO_VOLUMES))


@pytest.fixture(scope="module")
def helm(cluster):
    cluster.kubectl("create", "namespace", NAMESPACE)
    yield lambda *words, **kwargs: cluster.helm(*words, "--no-hooks", "-n", NAMESPACE, **kwargs)
    cluster.kubectl("delete", "namespace", NAMESPACE, "--wait=false")


def get(cluster, name):
    return json.loads(cluster.kubectl("-n", NAMESPACE, "get", name, "-o", "json"))


def etcd_arguments(cluster, release):
    pod = get(cluster, f"statefulset/{release}-etcd")["spec"]["template"]
    return pod["spec"]["containers"][0]["args"]


def test_the_certificate_outlives_an_upgrade_and_an_uninstall(cluster, helm):
    apply = partial(helm, "upgrade", "--install", "new", CHART, values=values("values-efa"))
    apply(HOST_NETWORK)
    certificate = get(cluster, "secret/new-etcd-tls")["data"]
    apply()
    assert "--client-cert-auth" in etcd_arguments(cluster, "new")
    with pytest.raises(CommandFailed, match="cannot turn off"):
        apply("--set=etcd.tls=never")
    helm("uninstall", "new")
    apply(HOST_NETWORK)
    assert get(cluster, "secret/new-etcd-tls")["data"] == certificate


def test_a_new_install_of_a_whole_job_file_gets_tls(cluster):
    install = "install", "whole", CHART, HOST_NETWORK, "--dry-run=server", "--namespace=empty"
    assert "--client-cert-auth" in cluster.helm(*install, values=values("values-local-cpu"))


def test_an_upgrade_does_not_expose_an_etcd_without_tls(helm):
    helm("install", "plain", CHART, values=values("values-megatron"))
    with pytest.raises(CommandFailed, match="cannot turn on"):
        helm("upgrade", "plain", CHART, "--reuse-values", HOST_NETWORK)


def test_a_released_install_keeps_its_etcd_and_gets_a_warning(cluster, helm, tmp_path):
    packed = tmp_path / "everstep.tgz"
    pack = ["git", "archive", f"--output={packed}", "1b928f8:helm"]
    if subprocess.run(pack, cwd=CHART.parents[1], check=False).returncode:
        pytest.skip("this checkout lacks the commit 1b928f8")
    helm("install", "old", packed, HOST_NETWORK, values=values("values-local-cpu"))
    before = etcd_arguments(cluster, "old")
    assert "installed without TLS" in helm("upgrade", "old", CHART, "--reuse-values")
    assert etcd_arguments(cluster, "old") == before
    assert "tls.crt" not in get(cluster, "configmap/old-job")["data"]["job.yaml"]
