"""A job trains on a node whose device plugin offers one GPU too few."""

import pytest

from tests.e2e.kubernetes.drivers import gpus_of
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.kubernetes.megatron_job import INSTALL, VALUES
from tests.e2e.kubernetes.release import Release
from tests.gpu.conftest import _gpus  # noqa: F401

pytestmark = pytest.mark.chaos


@pytest.fixture
def job(cluster, tmp_path):
    """A job of two nodes with two GPUs each, in a cluster whose nodes have two, one and none."""
    cluster.make_volumes(4)
    cluster.make_claim(VALUES["volume"]["claim"])
    kubelet = Kubelet(cluster, ("a", "b", "c"), tmp_path, gpus=2, environment=gpus_of)
    with kubelet.serving():
        kubelet.set_gpus("b", 1)
        kubelet.set_gpus("c", 0)
        values = VALUES | {"minGpusPerNode": 1, "controller": {"replicas": 1}}
        release = Release(cluster, kubelet, values)
        try:
            release.run(INSTALL)
            yield release
        finally:
            cluster.helm("uninstall", "run1", "--ignore-not-found", "--no-hooks")
            cluster.kubectl("delete", "pods", "--all", "--force")


def test_node_without_a_gpu_trains_at_reduced_tp_until_a_healthy_node_appears(job):
    job.wait_for_steps(2, 1)
    (pending, *_), (lost,) = job.entries("pod_trouble"), job.status().lost_gpus
    assert "Insufficient nvidia.com/gpu" in pending["reason"]
    assert (lost.device, lost.host) == (f"node{pending['node']}/1", "b")
    assert f"has no GPU for {lost.device}" in job.kubelet.logs("run1-controller")
    described = job.cluster.kubectl("describe", "statefulset", "run1-agent")
    assert {"PodNotRunning", "Planned", "Training"} <= set(described.split())
    assert "Planned" in job.run("kubectl get events --field-selector source=everstep")

    job.kubelet.set_gpus("c", 2)
    job.wait_for_steps(2, 2)
    assert not job.status().lost_gpus

    # This time, the pod is recreated while the job trains.
    job.kubelet.set_gpus("c", 1)
    job.cluster.kubectl("delete", "pod", f"run1-agent-{pending['node']}")
    job.wait_for_steps(2, 1)
    assert not job.entries("taken_back")
    assert not job.status().failures
