"""The chart's release from its install to its end, on a real control plane."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import helm_python as helm
import pytest
from kubernetes import client

from tests.e2e.kubernetes.cluster import Cluster, Kubelet
from tests.integration.helm.charts import CHART, Values, example, merged

NAMESPACE = "release"
KINDS = (
    "pods,services,configmaps,serviceaccounts,deployments,statefulsets,replicasets,"
    "poddisruptionbudgets,networkpolicies,roles,rolebindings,secrets,persistentvolumeclaims"
)
WAIT_SECONDS = 180


@pytest.fixture(scope="module")
def config(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[helm.Config]:
    """Helm in a namespace of three nodes where containers only seem to run."""
    cluster.kubectl("create", "namespace", NAMESPACE)
    cluster.make_volumes(5)
    files = tmp_path_factory.mktemp("release")
    with (
        Kubelet(cluster, ("a", "b", "c"), files, starts=False).serving(),
        helm.Config(kubeconfig_path=cluster.kubeconfig, namespace=NAMESPACE) as found,
    ):
        yield found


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
    cluster: Cluster, config: helm.Config, values: Values
) -> None:
    signals = {"watch": True, "replace_lost_pods_after_seconds": 60.0}
    config.install(str(CHART), "run1", merged(values, {"job": {"kubernetes": signals}}))

    asks = client.AuthorizationV1Api(cluster.connect())

    def may(account: str, verb: str, kind: str, namespace: str = NAMESPACE) -> bool:
        user = f"system:serviceaccount:{NAMESPACE}:run1-{account}"
        about = {"verb": verb, "resource": kind, "namespace": namespace}
        review = {"spec": {"user": user, "resourceAttributes": about}}
        return bool(asks.create_subject_access_review(review).status.allowed)

    assert may("controller", "list", "nodes") and may("controller", "watch", "nodes")
    assert may("controller", "list", "pods") and may("controller", "delete", "pods")
    for verb, kind in (("get", "secrets"), ("create", "pods"), ("patch", "nodes")):
        assert not may("controller", verb, kind)
    assert not may("controller", "delete", "pods", "default")
    assert not may("agent", "list", "nodes") and not may("agent", "list", "pods")
    config.uninstall("run1", wait="watcher", timeout=WAIT_SECONDS)


def test_a_release_from_its_install_to_its_end(
    cluster: Cluster, config: helm.Config, values: Values
) -> None:
    chart = helm.Chart.load(CHART)
    config.install(chart, "run1", values, wait="watcher", timeout=WAIT_SECONDS)
    assert {
        "deployment.apps/run1-controller",
        "statefulset.apps/run1-agent",
        "statefulset.apps/run1-etcd",
        "pod/run1-agent-0",
        "pod/run1-agent-1",
        "persistentvolumeclaim/run1-run",
    } <= there(cluster)

    longer = merged(values, {"job": {"train": {"steps": 20_000}}})
    config.upgrade(chart, "run1", longer, wait="watcher", timeout=WAIT_SECONDS)
    job = cluster.kubectl("-n", NAMESPACE, "get", "configmap", "run1-job", "-o", "yaml")
    assert "steps: 20000" in job

    with pytest.raises(helm.HelmError, match="cannot be changed to ReadWriteOnce"):
        other = {"runDirectory": {"accessMode": "ReadWriteOnce"}, "controller": {"replicas": 1}}
        elsewhere = {"job": {"checkpoint": {"location": "/elsewhere"}}}
        config.upgrade(chart, "run1", merged(longer, {**other, **elsewhere}))
    with pytest.raises(helm.HelmError, match="The job needs 6 GPUs"):
        config.upgrade(chart, "run1", merged(longer, {"job": {"parallel": {"replicas": 3}}}))

    good = image(cluster)
    broken = merged(longer, {"image": {"tag": "broken"}})
    with pytest.raises(helm.HelmError):
        config.upgrade(chart, "run1", broken, wait="watcher", timeout=5)
    assert image(cluster).endswith(":broken")
    config.rollback("run1", wait="watcher", timeout=WAIT_SECONDS)
    assert image(cluster) == good
    statuses = [each["status"] for each in config.history("run1")]
    assert statuses[-1] == "deployed"

    config.uninstall("run1", wait="watcher", timeout=WAIT_SECONDS)
    # Kubernetes removes what others made by and by.
    gone = "wait", "--for=delete", "pods,replicasets", "--all", f"--timeout={WAIT_SECONDS}s"
    cluster.kubectl("-n", NAMESPACE, *gone)
    # From Kubernetes 1.27 on these go too.
    claims = {f"persistentvolumeclaim/data-run1-etcd-{number}" for number in range(3)}
    assert there(cluster) == {"persistentvolumeclaim/run1-run"} | claims


def test_a_release_of_the_chart_before_is_upgraded(
    cluster: Cluster, config: helm.Config, values: Values, tmp_path: Path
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
    config.install(str(packed), "old", values)
    before = address("old-etcd")
    config.upgrade(str(CHART), "old", values)
    assert address("old-etcd") == before != "None", "agents that run still use it"
    assert address("old-etcd-ready") == "None"
    config.uninstall("old")
