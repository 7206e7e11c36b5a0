"""The chart's release from its install to its end, on a real control plane."""

from __future__ import annotations

import subprocess
from functools import partial
from pathlib import Path

import pytest
from kubernetes import client

from tests.e2e.kubernetes.cluster import Cluster
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.kubernetes.programs import CommandFailed
from tests.integration.helm.charts import CHART, Values, example, merged

NAMESPACE = "release"
KINDS = (
    "pods,services,configmaps,serviceaccounts,deployments,statefulsets,replicasets,"
    "poddisruptionbudgets,networkpolicies,roles,rolebindings,secrets,persistentvolumeclaims"
)
WAIT_SECONDS = 180
WAIT = "--wait", f"--timeout={WAIT_SECONDS}s"


@pytest.fixture(scope="module")
def helm(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory):
    """Helm in a namespace of three nodes where containers only seem to run."""
    cluster.kubectl("create", "namespace", NAMESPACE)
    cluster.make_volumes(12)
    files = tmp_path_factory.mktemp("release")
    with Kubelet(cluster, ("a", "b", "c"), files, starts=False).serving():
        yield partial(cluster.helm, "-n", NAMESPACE)


@pytest.fixture
def values() -> Values:
    """Those of a small job."""
    return example("values-local-cpu")


def there(cluster: Cluster) -> set[str]:
    """Kind and name of what is in the namespace, without what Kubernetes makes in each."""
    listed = cluster.kubectl("-n", NAMESPACE, "get", KINDS, "-o", "name").split()
    own = ("secret/default-token", "configmap/kube-root-ca", "serviceaccount/default")
    return {each for each in listed if not each.startswith(own)}


def image(cluster: Cluster) -> str:
    """The image that the controllers are to have."""
    return cluster.kubectl(
        *("-n", NAMESPACE, "get", "deployment", "run1-controller"),
        *("-o", "jsonpath={.spec.template.spec.containers[0].image}"),
    )


def test_controllers_have_the_rights_that_they_use_and_no_others(
    cluster: Cluster, values: Values
) -> None:
    signals = {"watch": True, "replace_lost_pods_after_seconds": 60.0}
    # The next test's etcd would otherwise race with the deletion of this one's claims.
    own = "rights"
    values = merged(values, {"job": {"kubernetes": signals}})
    cluster.helm("-n", own, "install", "run1", CHART, "--create-namespace", values=values)

    asks = client.AuthorizationV1Api(cluster.connect())

    def may(account: str, verb: str, kind: str, namespace: str = own) -> bool:
        user = f"system:serviceaccount:{own}:run1-{account}"
        about = {"verb": verb, "resource": kind, "namespace": namespace}
        review = {"spec": {"user": user, "resourceAttributes": about}}
        return bool(asks.create_subject_access_review(review).status.allowed)

    assert may("controller", "list", "nodes") and may("controller", "watch", "nodes")
    assert may("controller", "list", "pods") and may("controller", "delete", "pods")
    for verb, kind in (("get", "secrets"), ("create", "pods"), ("patch", "nodes")):
        assert not may("controller", verb, kind)
    assert not may("controller", "delete", "pods", "default")
    assert not may("agent", "list", "nodes") and not may("agent", "list", "pods")
    cluster.helm("-n", own, "uninstall", "run1", *WAIT)


def test_a_release_from_its_install_to_its_end(cluster: Cluster, helm, values: Values) -> None:
    values["upgradeHook"] = True
    helm("install", "run1", CHART, *WAIT, values=values)
    assert {
        "deployment.apps/run1-controller",
        "statefulset.apps/run1-agent",
        "statefulset.apps/run1-etcd",
        "pod/run1-agent-0",
        "pod/run1-agent-1",
        "persistentvolumeclaim/run1-run",
    } <= there(cluster)

    longer = merged(values, {"job": {"train": {"steps": 20_000}}})
    helm("upgrade", "run1", CHART, *WAIT, values=longer)
    job = cluster.kubectl("-n", NAMESPACE, "get", "configmap", "run1-job", "-o", "yaml")
    assert "steps: 20000" in job

    with pytest.raises(CommandFailed, match="cannot be changed to ReadWriteOnce"):
        other = {"runDirectory": {"accessMode": "ReadWriteOnce"}, "controller": {"replicas": 1}}
        elsewhere = {"job": {"checkpoint": {"location": "/elsewhere"}}}
        helm("upgrade", "run1", CHART, values=merged(longer, {**other, **elsewhere}))
    with pytest.raises(CommandFailed, match="The job needs 6 GPUs"):
        helm(
            "upgrade", "run1", CHART, values=merged(longer, {"job": {"parallel": {"replicas": 3}}})
        )

    good = image(cluster)
    broken = merged(longer, {"image": {"tag": "broken"}})
    with pytest.raises(CommandFailed):
        helm("upgrade", "run1", CHART, "--wait", "--timeout=5s", values=broken)
    assert image(cluster).endswith(":broken")
    helm("rollback", "run1", *WAIT)
    assert image(cluster) == good
    assert "STATUS: deployed" in helm("status", "run1")

    helm("uninstall", "run1", *WAIT)
    # Kubernetes removes what others made by and by.
    gone = "wait", "--for=delete", "pods,replicasets", "--all", f"--timeout={WAIT_SECONDS}s"
    cluster.kubectl("-n", NAMESPACE, *gone)
    claims = [f"pvc/data-run1-etcd-{number}" for number in range(3)]
    cluster.kubectl("-n", NAMESPACE, "wait", "--for=delete", *claims, f"--timeout={WAIT_SECONDS}s")
    assert there(cluster) == {"persistentvolumeclaim/run1-run"}


def test_a_release_of_the_chart_before_is_upgraded(
    cluster: Cluster, helm, values: Values, tmp_path: Path
) -> None:
    packed = tmp_path / "everstep.tgz"
    pack = ["git", "archive", f"--output={packed}", "34fa3e2:helm"]
    if subprocess.run(pack, cwd=CHART.parents[1], check=False).returncode:
        pytest.skip("this checkout lacks the commit 34fa3e2")

    def address(service: str) -> str:
        return cluster.kubectl(
            "-n", NAMESPACE, "get", "service", service, "-o", "jsonpath={.spec.clusterIP}"
        )

    # The released chart knows this value only by its first name, which must keep working.
    values["agent"]["apart"] = values["agent"].pop("antiAffinity")
    helm("install", "old", packed, values=values)
    before = address("old-etcd")
    helm("upgrade", "old", CHART, values=values)
    assert address("old-etcd") == before != "None", "agents that run still use it"
    assert address("old-etcd-ready") == "None"
    helm("uninstall", "old")
