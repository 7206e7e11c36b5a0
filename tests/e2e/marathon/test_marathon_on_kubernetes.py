"""An old run trains to its end with the chart's default values, and nobody helps it.

EVERSTEP_SEED chooses the troubles. For a shorter run, EVERSTEP_TROUBLES lists some, such as
`lose_node,evict_all`.
"""

import os
import random
import re

import pytest

from tests.e2e.kubernetes.conftest import cluster
from tests.e2e.kubernetes.drivers import Drivers
from tests.e2e.kubernetes.kubelet import Kubelet
from tests.e2e.kubernetes.release import FIRST_VALUES, Release
from tests.e2e.marathon.course import PATIENCE_SECONDS, SEED, Course, draw_schedule
from tests.e2e.marathon.job import NODES, Job, node_variables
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

__all__ = ["cluster"]

VOLUME = FIRST_VALUES["volume"]


def values_of_the_manual(job):
    """The page's first block, for a few nodes of one GPU."""
    return FIRST_VALUES | {
        "nodes": NODES,
        "gpusPerNode": 1,
        "script": str(job.script),
        "args": " ".join(job.flags).replace(str(job.folder), VOLUME["path"]),
    }


@pytest.mark.chaos
def test_an_old_run_ends_like_torchrun_after_evictions_and_lost_nodes(cluster, tmp_path):
    rng = random.Random(SEED)
    chosen = [TROUBLES[name] for name in re.findall(r"\w+", os.getenv("EVERSTEP_TROUBLES", ""))]
    troubles = draw_schedule(rng, chosen, []) if chosen else schedule(rng)
    print(f"The marathon with seed {SEED} runs in {tmp_path}.")
    job = Job(tmp_path / VOLUME["claim"])
    prepare(job)
    run = OldRun(job.folder / "everstep/run1", "run1")
    # Each install takes three for its etcd.
    cluster.make_volumes(4 + 3 * len(troubles))
    cluster.make_claim(VOLUME["claim"])
    drivers = Drivers(tmp_path, CLUSTER_NODES, gpus=1)

    def environment(pod):
        found = drivers.environment(pod)
        return found and found | node_variables() | SECRETS

    nodes = Kubelet(cluster, CLUSTER_NODES, tmp_path, gpus=1, environment=environment)
    with no_harm(job.folder, run.folder, *job.flags), nodes.serving() as kubelet:
        installed = InstalledJob(Release(cluster, kubelet, values_of_the_manual(job)), drivers)
        course = Course(job, installed)

        assert course.run(troubles) == "completed", installed.logs()

        # The processes keep the job's exit code until their pods are deleted.
        containers = installed.running((AGENTS, CONTROLLERS))
        installed.release.run("helm uninstall run1")
        assert {each.process.wait(PATIENCE_SECONDS) for each in containers} == {0}
    run.check(job)
    assert not course.lost_despite_notice
    endings = [each for each in troubles if each.trouble in (evict_all, reinstall)]
    assert len(run.entries("restart")) <= 1 + len(endings)
