"""An Indexed Job of two pods with one GPU each, whose nodes break and are not repaired."""

import pytest

from tests.e2e.kubernetes.drivers import Drivers
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.kubernetes.megatron_job import INSTALL, PODS, VALUES
from tests.e2e.kubernetes.release import Release
from tests.gpu.conftest import _gpus  # noqa: F401

pytestmark = pytest.mark.chaos
NODES = "a", "b", "c"


@pytest.fixture(scope="module")
def drivers(tmp_path_factory):
    return Drivers(tmp_path_factory.mktemp("drivers"), NODES, gpus=1)


@pytest.fixture(scope="module")
def job(cluster, drivers, tmp_path_factory):
    cluster.make_volumes(7)
    cluster.make_claim(VALUES["volume"]["claim"])
    values = VALUES | {
        "gpusPerNode": 1,
        "args": f"{VALUES['args']} --tensor-model-parallel-size 1",
        "agent": {"workload": "job"},
        "job": {},
    }
    files = tmp_path_factory.mktemp("repair")
    kubelet = Kubelet(cluster, NODES, files, gpus=1, environment=drivers.environment)
    with kubelet.serving():
        kubelet.set_gpus("c", 0)
        release = Release(cluster, kubelet, values)
        release.run(INSTALL)
        release.wait_for_steps(1, 1)
        yield release


def test_pods_that_all_lose_their_gpus_save_the_snapshot_and_are_replaced(job, drivers):
    steps = job.steps()
    job.kubelet.set_gpus("c", 1)
    for node in "a", "b":
        job.kubelet.set_gpus(node, 0)
        drivers.ask_for_reboot(node)
    job.wait_until(lambda: len(job.entries("drained")) == 2)
    job.wait_for_steps(1)
    assert job.entries("snapshot_written")
    assert job.entries("plan")[-1]["resume_step"] >= len(steps)
    assert not any(plan["lost_steps"] for plan in job.entries("plan"))


def test_a_new_install_resumes_on_the_nodes_that_it_gets_and_grows_later(job, drivers):
    job.run("helm uninstall run1")
    job.wait_until(lambda: not job.kubelet.containers(PODS))
    steps = job.steps()
    job.values["job"]["cluster"] = {"start_timeout_seconds": 60}
    job.run(INSTALL)
    job.wait_until(lambda: len(job.steps()) > len(steps))
    job.wait_for_steps(1)
    assert job.steps()[: len(steps)] == steps

    drivers.reboot("a")
    job.kubelet.set_gpus("a", 1)
    job.wait_for_steps(1, 1)
