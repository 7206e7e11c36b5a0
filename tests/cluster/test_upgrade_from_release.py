"""A job that was installed with the last release's chart and image upgrades to this checkout's."""

import io
import re
import subprocess
import tarfile

import pytest

from tests.cluster.cluster import running_cluster
from tests.cluster.job import VALUES
from tests.e2e.kubernetes.megatron_job import PODS, TIMEOUT, UPGRADE
from tests.emulator import ROOT

pytestmark = pytest.mark.chaos
AGENTS, CONTROLLERS, ETCD = PODS
RELEASE = "0.8.0"
COMMIT = "5db56e1"


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """A checkout of the release."""
    packed = subprocess.run(["git", "archive", COMMIT], cwd=ROOT, capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"this checkout lacks the commit {COMMIT}")
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(fileobj=io.BytesIO(packed.stdout)) as archive:
        archive.extractall(folder)
    return folder


@pytest.fixture
def job(released, tmp_path):
    with running_cluster(tmp_path, tags={RELEASE: released, "new": ROOT}) as cluster:
        job = cluster.release(VALUES)
        job.values["image"]["tag"] = RELEASE
        cluster.helm("install", "run1", released / "helm/everstep", values=job.values)
        job.wait_for_steps(1, 1)
        yield job


def upgrade(job):
    """Upgrade to this checkout's chart, and assert that no iteration is lost or run twice."""
    before = job.steps()
    job.run(UPGRADE)
    for workload in f"statefulset/{ETCD}", f"deployment/{CONTROLLERS}":
        job.cluster.kubectl("rollout", "status", workload, TIMEOUT)
    # Until the rollout ends, it keeps a controller of the old image, which the new job refuses.
    assert all(name.startswith(CONTROLLERS) for name in job.cluster.pods.restarted)
    job.cluster.pods.forget_restarts()
    job.wait_for_steps(1, 1)
    job.wait_until(lambda: len(job.cluster.pods.ready(PODS)) == 2 + 2 + 3)
    job.check_no_step_is_lost(before)
    logged = re.findall(r"iteration +(\d+)/", job.cluster.pods.logs(AGENTS))
    since = sorted(each for each in map(int, logged) if each > len(before))
    assert since == [*range(len(before) + 1, since[-1] + 1)]
    assert not job.status().failures
    assert job.status().update_problem is None


def tags(job):
    pods = job.cluster.pods.named((AGENTS, CONTROLLERS))
    return {pod.manifest["spec"]["containers"][0]["image"].rpartition(":")[2] for pod in pods}


def test_the_chart_and_the_image_upgrade_together(job):
    job.values["image"]["tag"] = "new"
    upgrade(job)
    assert tags(job) == {"new"}


def test_the_chart_upgrades_while_the_ranks_train_and_the_image_follows_later(job):
    plans = job.entries("plan")
    upgrade(job)
    assert job.entries("plan") == plans

    # Its replacement has the new chart's template, and still the old image.
    job.cluster.kubectl("delete", "pod", "run1-agent-1", TIMEOUT)
    job.wait_for_steps(1, 1)
    assert tags(job) == {RELEASE}

    job.values["image"]["tag"] = "new"
    upgrade(job)
    assert tags(job) == {"new"}
