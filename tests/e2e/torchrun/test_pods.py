"""Nodes that are started as pods are, with variables PET_*."""

from contextlib import ExitStack

import pytest

from tests.e2e.torchrun.jobs import SECONDS
from tests.integration.store.servers import etcd_members

pytestmark = pytest.mark.chaos


def pod(job, node, nodes):
    variables = f"PET_NNODES={nodes} PET_NODE_RANK={node} PET_MASTER_ADDR=127.0.0.1".split()
    return job.launch(
        f"pod{node}", "env", *variables, "everstep", "agent", "--torchrun", *job.words
    )


def codes(pods):
    return [each.process.wait(SECONDS) for each in pods]


@pytest.mark.parametrize("is_private", [True, False])
def test_a_pod_is_evicted_and_replaced_and_all_are_suspended(job, is_private):
    with ExitStack() as held:
        endpoints = [] if is_private else list(held.enter_context(etcd_members(job.folder, 1)))
        job.write(nodes=3, store={"endpoints": endpoints})
        pods = [held.enter_context(pod(job, node, 3)) for node in range(3)]
        job.trains_on(0, 1, 2)
        pods[0].process.terminate()
        assert codes(pods[:1]) == [5], job.logs()
        pods[0] = held.enter_context(pod(job, 0, 3))
        job.trains_on(0, 1, 2)
        for each in pods:
            each.process.terminate()
        assert codes(pods) == [18, 18, 18], job.logs()

        job.write(nodes=2, store={"endpoints": endpoints})
        pods = [held.enter_context(pod(job, node, 2)) for node in range(2)]
        job.trains_on(0, 1)
    assert not [each for each in job.entries("failure") if each["placed"]]
    job.check_like_stock()
