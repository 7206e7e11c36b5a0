"""`helm upgrade` of a job with two pods and an etcd that outlives the release.

The tests share the job and run in order.
"""

import asyncio
import re
import shlex
from pathlib import Path

import pytest

from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.kubernetes.drivers import gpus_of
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.kubernetes.megatron_job import EXAMPLE, TIMEOUT
from tests.e2e.kubernetes.pod_logs import serving_logs
from tests.e2e.kubernetes.programs import CommandFailed
from tests.e2e.kubernetes.release import FIRST_VALUES, Release
from tests.gpu.conftest import _gpus  # noqa: F401
from tests.integration.helm.charts import CHART, merged

pytestmark = pytest.mark.chaos
VALUES = FIRST_VALUES | {
    "nodes": 2,
    "gpusPerNode": 1,
    "volume": {"claim": "upgrades", "path": "/data"},
    "script": str(Path(__file__).with_name("pretrain_paced.py")),
    "args": f"""{shlex.join(EXAMPLE)} --num-layers 1 --micro-batch-size 1 --global-batch-size 2
        --tensor-model-parallel-size 1 --train-iters 100000 --lr-decay-style constant
        --save /data/checkpoints --load /data/checkpoints --save-interval 100000""",
    "job": {},
}


@pytest.fixture(scope="module")
def installed(cluster, tmp_path_factory):
    cluster.make_volumes(1)
    cluster.make_claim(VALUES["volume"]["claim"])
    files = tmp_path_factory.mktemp("upgrades")
    etcd = PrivateEtcd(files / "etcd.log")
    asyncio.run(etcd.start())
    values = VALUES | {"etcd": {"mode": "external", "endpoints": [etcd.endpoint]}}
    with (
        Kubelet(cluster, ("a", "b"), files, gpus=1, environment=gpus_of).serving() as kubelet,
        serving_logs(cluster, kubelet),
    ):
        release = Release(cluster, kubelet, values)
        try:
            cluster.helm("install", "run1", CHART, values=values)
            release.wait_for_steps(1, 1)
            yield release
        finally:
            asyncio.run(etcd.stop())
            cluster.helm("uninstall", "run1", "--ignore-not-found")
            cluster.kubectl("delete", "jobs,pods", "--all", "--force")


@pytest.fixture
def job(installed):
    """The job, which must train after each test and have lost no committed step."""
    before = installed.steps()
    yield installed
    installed.wait_for_steps(1, 1)
    steps = installed.steps()
    assert steps[: len(before)] == before
    assert [line["step"] for line in steps] == [*range(len(steps))]
    assert not any(entry["steps"] for entry in installed.entries("taken_back"))
    assert not installed.kubelet.killed


def upgrade(job, /, **changes):
    values = merged(job.values, changes)
    job.cluster.helm("upgrade", "run1", CHART, TIMEOUT, values=values)
    job.values = values


def learning_rate(job):
    found = re.findall(r"iteration +(\d+)/.*learning rate: (\S+)", job.kubelet.logs("run1-agent"))
    return float(max(found, key=lambda each: int(each[0]))[1])


def test_a_rendered_chart_updates_the_flags_in_the_same_pods(job):
    pods = job.kubelet.containers(("run1-agent", "run1-controller"))
    job.values["args"] += " --lr 1e-3"
    rendered = job.cluster.helm("template", "run1", CHART, "--skip-tests", values=job.values)
    job.cluster.kubectl("apply", "--server-side", "--field-manager=helm", "-f-", input=rendered)
    job.cluster.kubectl("wait", "--for=condition=complete", "jobs", "--all", TIMEOUT)
    job.wait_until(lambda: learning_rate(job) == 1e-3)
    assert job.kubelet.containers(("run1-agent", "run1-controller")) == pods


def test_a_refused_upgrade_says_why_and_replaced_pods_still_join(job):
    with pytest.raises(CommandFailed, match=r"cannot change health\.lease_seconds"):
        upgrade(job, job={"health": {"lease_seconds": 77}})
    with pytest.raises(CommandFailed, match="change the model"):
        upgrade(job, args=job.values["args"] + " --hidden-size 256", image={"tag": "2"})
    assert "change the model" in str(job.printed_status())
    job.cluster.kubectl("delete", "pod", "run1-agent-1", TIMEOUT)
    job.wait_for_steps(1, 1)
    assert "joins with the running job's settings" in job.kubelet.logs("run1-agent-1")
    assert not job.entries("restart")


def test_a_new_image_with_new_flags_saves_and_restarts_the_job(job):
    upgrade(job, args=job.values["args"] + " --lr 2e-3", image={"tag": "2"})
    saved = job.kubelet.files / "upgrades/checkpoints/latest_checkpointed_iteration.txt"
    assert int(saved.read_text()) == len(job.steps())
    job.wait_for_steps(1, 1)
    assert len(job.entries("restart")) == 1
    assert all(each.spec["image"].endswith(":2") for each in job.kubelet.containers("run1-agent"))
    assert learning_rate(job) == 2e-3
    assert job.status().update_problem is None


def test_a_new_install_with_new_flags_resumes_the_job(job):
    job.cluster.helm("uninstall", "run1")
    job.wait_until(lambda: not job.kubelet.containers(("run1-agent", "run1-controller")))
    job.values["args"] += " --lr 4e-3 --override-opt-param-scheduler"
    job.cluster.helm("install", "run1", CHART, values=job.values)
    job.wait_until(lambda: learning_rate(job) == 4e-3)
