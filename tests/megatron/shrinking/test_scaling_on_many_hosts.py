"""`everstep scale` on a job whose controllers and agents each have their own command."""

import asyncio
import json

import pytest

from tests.support.cli import call, call_on_job, scale
from tests.support.launcher import lose

pytestmark = pytest.mark.chaos

SIX_MICROBATCHES = "--global-batch-size 12"


def healthy_status(job):
    status = json.loads(call_on_job(job, "status --json"))
    assert (status["condition"], status["vacant"]) == ("stepping", [])
    return status


def test_a_job_takes_an_agent_that_joins_and_keeps_its_size_under_a_new_leader(job, etcd, stock):
    asyncio.run(etcd.start())
    store = {"endpoints": [etcd.endpoint]}
    job.configure(SIX_MICROBATCHES, nodes=2, parallel={"max_replicas": 4}, store=store)
    leader = job.start("controller")
    for node in (0, 1):
        job.start("agent", f"--node={node}")
    job.trains_with("node0/0", "node1/0")
    job.start("controller")

    optional = job.start("agent", "--node=3")
    job.trains_with("node0/0", "node1/0", "node3/0")

    refused = call("scale", job.config, "--replicas", 5)
    assert refused.exit_code == 2 and "at most 4 replicas" in refused.output
    assert "everstep agent --node N" in scale(job.config, 4, "--no-wait")
    assert "4 requested" in call("status", job.config).output
    assert call("scale", job.config, "--replicas", 4, "--timeout", 0).exit_code == 6

    assert "Node 3 is free" in scale(job.config, 2, "--reason", "inference needs a node")
    assert "inference needs a node" in job.entries("plan")[-1]["reason"]
    lose(leader)
    job.wait_for(lambda: job.entries("took_over"))
    job.trains_with("node0/0", "node1/0")
    assert healthy_status(job)["replicas"] == 2
    assert job.end(optional).exit_code == 0

    assert call("stop", job.config, "--save").exit_code == 0
    assert [len(plan["degrees"]) for plan in job.entries("plan")] == [2, 3, 2]
    assert not job.entries("failure")
    job.check_losses(stock, SIX_MICROBATCHES)
