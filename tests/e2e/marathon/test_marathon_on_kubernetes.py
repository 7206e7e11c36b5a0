"""An old run trains to its end on real kubelets, and nobody helps it.

The image is that of deploy/Dockerfile.cuda, and the chart has its defaults except for the requests.
EVERSTEP_SEED chooses the troubles. For a shorter run, EVERSTEP_TROUBLES lists some, such as
`lose_node,evict_all`.
"""

import os
import random
import re

import pytest

from tests.add_ons import add_on
from tests.cluster.cluster import running_cluster, skip_if_impossible
from tests.cluster.images import built_image
from tests.cluster.job import SMALL_REQUESTS
from tests.cluster.volumes import give_to_user
from tests.cluster.waiting import until
from tests.e2e.kubernetes.release import FIRST_VALUES
from tests.e2e.marathon.course import SEED, Course, draw_schedule
from tests.e2e.marathon.hung_saver import ASYNCHRONOUS
from tests.e2e.marathon.job import NODES, Job
from tests.e2e.marathon.old_run import OldRun
from tests.e2e.marathon.on_kubernetes import (
    AGENTS,
    CLUSTER_NODES,
    CONTROLLERS,
    TROUBLES,
    InstalledJob,
    evict_all,
    reinstall,
    schedule,
)
from tests.e2e.marathon.stock import prepare
from tests.harm.oracle import SECRETS, no_harm


@pytest.fixture
def cluster(tmp_path):
    skip_if_impossible()
    options = {"nodes": CLUSTER_NODES, "image": built_image(), "transformer_engine": True}
    with running_cluster(tmp_path, **options) as found:
        found.gpus.add_packages(add_on("nvrx"), "nvidia_resiliency_ext*", "defusedxml*")
        yield found


def values_of_the_manual(job):
    """The page's first block, for a few nodes of one GPU."""
    mount = FIRST_VALUES["volume"]["path"]
    secrets = [{"name": name, "value": value} for name, value in SECRETS.items()]
    return {
        **FIRST_VALUES,
        **SMALL_REQUESTS,
        "nodes": NODES,
        "gpusPerNode": 1,
        "script": str(job.script).replace(str(job.folder), mount),
        "args": " ".join([*job.flags, ASYNCHRONOUS]).replace(str(job.folder), mount),
        "pods": {"env": FIRST_VALUES["pods"]["env"] + secrets},
    }


def is_lingering(cluster, pod):
    return "stays until SIGTERM" in cluster.pods.logs(pod.name)


@pytest.mark.chaos
def test_an_old_run_ends_like_torchrun_after_evictions_and_lost_nodes(cluster):
    rng = random.Random(SEED)
    chosen = [TROUBLES[name] for name in re.findall(r"\w+", os.getenv("EVERSTEP_TROUBLES", ""))]
    troubles = draw_schedule(rng, chosen, []) if chosen else schedule(rng)
    print(f"The marathon with seed {SEED} runs in {cluster.folder}.")
    job = Job(cluster.data)
    prepare(job)
    run = OldRun(job.folder / "everstep/run1", "run1")
    with no_harm(job.folder, run.folder, *job.flags):
        give_to_user(job.folder)
        installed = InstalledJob(cluster.release(values_of_the_manual(job)))
        course = Course(job, installed)

        assert course.run(troubles) == "completed", installed.logs()

        # The processes keep the job's exit code until their pods are deleted.
        pods = installed.running((AGENTS, CONTROLLERS))
        # A container that its kubelet has just restarted does not know that code yet.
        for pod in pods:
            until(f"{pod.name} to see the job's end", is_lingering, cluster, pod)
        installed.release.run("helm uninstall run1")
        until("the end of the pods", cluster.pods.are_gone, pods)
        assert {each.exit_code for each in pods} == {0}
    run.check(job)
    assert not course.lost_despite_notice
    endings = [each for each in troubles if each.trouble in (evict_all, reinstall)]
    assert len(run.entries("restart")) <= 1 + len(endings)
