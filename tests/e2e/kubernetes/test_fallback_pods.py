"""The real scheduler places pods on nodes that have lost GPUs. No container runs."""

from dataclasses import replace
from functools import partial

import pytest
from kubernetes import client
from kubernetes.config import new_client_from_config

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.launch.announcements import announced
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.protocol.journal.requests import DrainedEntry
from everstep.health.lost_pods import LostPods
from everstep.health.probes import kubernetes
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.torchrun.jobs import until
from tests.integration.helm.charts import CHART

NAMESPACE = "fallback"
VALUES = {
    "nodes": 3,
    "gpusPerNode": 8,
    "minGpusPerNode": 6,
    "script": "/pretrain_gpt.py",
    "etcd": {"mode": "external", "endpoints": ["127.0.0.1:1"]},
}
GPUS = {"whole": 8, "seven": 7, "six": 6, "five": 5}
wait_until = partial(until, seconds=180)


@pytest.fixture
def kubelet(cluster, tmp_path):
    cluster.kubectl("create", "namespace", NAMESPACE)
    cluster.kubectl("label", "ns", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    cluster.make_volumes(1)
    with Kubelet(cluster, tuple(GPUS), tmp_path, starts=False, gpus=8).serving() as kubelet:
        for node, gpus in GPUS.items():
            kubelet.set_gpus(node, gpus)
        cluster.helm("-n", NAMESPACE, "install", "run1", CHART, values=VALUES)
        yield kubelet


@pytest.fixture
def pods(cluster, kubelet, tmp_path, monkeypatch):
    """The agents' pods, as a controller sees them with its variables and its permissions."""
    token = cluster.kubectl("-n", NAMESPACE, "create", "token", "run1-controller")
    cluster.write_kubeconfig(path := tmp_path / "controller.yaml", token.strip())
    api = client.CoreV1Api(new_client_from_config(str(path)))
    monkeypatch.setattr(kubernetes, "_connected", lambda: api)
    controller = wait_until(lambda: kubelet.containers("run1-controller"))[0]
    variables = {each["name"]: each.get("value") for each in controller.spec["env"]}
    return AgentPods.find(KubernetesConfig(), variables)


def check(pods):
    return pods.check((), LostPods(), 0.0)


@pytest.mark.chaos
def test_pods_take_all_gpus_that_damaged_nodes_have_left(cluster, kubelet, pods):
    kubectl = partial(cluster.kubectl, "-n", NAMESPACE)

    def gpus_after_check():
        check(pods)
        limits = (it.spec["resources"]["limits"] for it in kubelet.containers("run1-agent"))
        return sorted(int(each["nvidia.com/gpu"]) for each in limits)

    def explained():
        return "".join(check(replace(pods, min_gpus=0)).troubles.values())

    wait_until(lambda: explained().count("set the chart's minGpusPerNode") == 2)
    assert "Insufficient nvidia.com/gpu" in explained()
    wait_until(lambda: gpus_after_check() == [6, 7, 8])

    # Events go to the StatefulSet, although fallback pods have another owner.
    with announced(lambda _: "node1 is drained.", print, "leader", pods) as listen:
        listen(DrainedEntry(at=1e9, node=1, life=1))
        wait_until(lambda: "node1 is drained." in kubectl("describe", "statefulset", "run1-agent"))

    # The two Pending pods hold up neither an eviction nor Helm.
    allowed = "--for=jsonpath={.status.disruptionsAllowed}=1"
    kubectl("wait", "pdb/run1-agent", allowed, "--timeout=120s")
    wait = "--wait", "--timeout=120s"
    cluster.helm("-n", NAMESPACE, "upgrade", "run1", CHART, *wait, values=VALUES)

    # The node with five GPUs is below the minimum.
    kubectl("drain", "six", "--delete-emptydir-data", "--timeout=120s")
    wait_until(lambda: gpus_after_check() == [7, 8])
    wait_until(lambda: not check(pods).is_changing)
    assert gpus_after_check() == [7, 8]
    kubectl("uncordon", "six")
    wait_until(lambda: gpus_after_check() == [6, 7, 8])

    kubelet.set_gpus("five", 8)
    wait_until(lambda: gpus_after_check()[1:] == [8, 8])

    cluster.helm("-n", NAMESPACE, "uninstall", "run1", "--no-hooks")
    wait_until(lambda: not kubelet.containers("run1"))
