"""A job whose controllers watch the nodes, while those, the leader and the API server fail.

The tests share the job and run in order, since Kubernetes doubts all nodes after an outage of its
API server. The third node is free.
"""

import asyncio
import json

import pytest

from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.kubernetes.drivers import gpus_of
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.kubernetes.megatron_job import INSTALL, VALUES
from tests.e2e.kubernetes.release import Release
from tests.gpu.conftest import _gpus  # noqa: F401

pytestmark = pytest.mark.chaos
NODES = "a", "b", "c"


@pytest.fixture(scope="module")
def installed(cluster, tmp_path_factory):
    cluster.make_volumes(1)
    cluster.make_claim(VALUES["volume"]["claim"])
    files = tmp_path_factory.mktemp("signals")
    etcd = PrivateEtcd(files / "etcd.log")
    asyncio.run(etcd.start())
    values = VALUES | {
        "gpusPerNode": 1,
        "args": f"{VALUES['args']} --tensor-model-parallel-size 1 --global-batch-size 2",
        "etcd": {"mode": "external", "endpoints": [etcd.endpoint]},
        "job": {"kubernetes": {"watch": True, "replace_lost_pods_after_seconds": 1.0}},
    }
    try:
        with Kubelet(cluster, NODES, files, gpus=1, environment=gpus_of).serving() as kubelet:
            release = Release(cluster, kubelet, values)
            release.run(INSTALL)
            release.wait_for_steps(1, 1)
            yield release
    finally:
        asyncio.run(etcd.stop())


@pytest.fixture
def job(installed):
    """The job. No test may lose a committed step."""
    before = installed.steps()
    yield installed
    steps = installed.steps()
    assert steps[: len(before)] == before
    assert [line["step"] for line in steps] == [*range(len(steps))]
    assert not any(entry["steps"] for entry in installed.entries("taken_back"))


def leader(job):
    return json.loads(job.exec("everstep", "status", "/etc/everstep/job.yaml", "--json"))["leader"]


def test_a_marked_node_is_left_until_the_mark_is_gone(job):
    node = job.node_of("run1-agent-1")
    mark = "dgxc.nvidia.com/nvsentinel-state"
    job.cluster.kubectl("label", "node", node, f"{mark}=quarantined")
    job.wait_for_steps(1)
    job.cluster.kubectl("label", "node", node, f"{mark}-")
    job.wait_for_steps(1, 1)
    assert job.node_of("run1-agent-1") == node
    assert not job.status().failures


def test_another_controller_takes_the_lead_without_a_new_plan(job):
    former = leader(job)
    plans = job.entries("plan")
    job.cluster.kubectl("delete", "pod", former, "--grace-period=0", "--force")
    job.wait_until(lambda: job.entries("took_over"))
    job.wait_for_steps(1, 1)
    assert leader(job) != former
    assert job.entries("plan") == plans


def test_a_lost_node_is_noticed_before_kubernetes_does_and_its_pod_is_replaced(job):
    node = job.node_of("run1-agent-1")
    job.kubelet.lose(node)
    job.wait_until(lambda: job.status().failures)
    state = 'jsonpath={.status.conditions[?(@.type=="Ready")].status}'
    assert job.cluster.kubectl("get", "node", node, "-o", state) == "True"
    job.wait_for_steps(1)
    # Kubernetes alone never replaces the pod of a node that it cannot ask.
    job.wait_for_steps(1, 1)
    assert job.node_of("run1-agent-1") != node
    job.kubelet.restore(node)


def test_training_continues_without_the_api_server(job):
    plans = job.entries("plan")
    first = job.status().step
    with job.cluster.api_server_stopped():
        job.wait_until(lambda: job.status().step >= first + 10)
    assert job.entries("plan") == plans
