"""`everstep scale` on everstep's own loop, with real processes."""

import asyncio
import json
from contextlib import ExitStack

import pytest

from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.torchrun.jobs import Job, until
from tests.own_loop.jobs.paced import PACED
from tests.support.cli import call, scale
from tests.support.launcher import SMALL_JOB, launch

pytestmark = pytest.mark.chaos


def healthy_status(job):
    result = call("status", job.run_dir, "--json")
    status = json.loads(result.stdout)
    assert (result.exit_code, status["condition"], status["vacant"]) == (0, "stepping", [])
    return status


def sizes(job):
    return [len(plan["degrees"]) for plan in job.entries("plan")]


def end(job, started):
    started.process.terminate()
    output, _ = started.process.communicate()
    assert started.process.returncode == 18 and not started.left_over(), output
    assert not any(plan["lost_steps"] for plan in job.entries("plan"))
    job.check_like_calm()


def test_a_job_goes_from_2_to_4_to_3_replicas(tmp_path):
    job = Job(tmp_path).write(parallel={"replicas": 2, "max_replicas": 4})
    with launch(["run", *job.words], PACED) as started:
        job.trains_on(0, 1)
        assert "The job trains with 4 replicas" in scale(job.run_dir, 4)
        job.trains_on(0, 1, 2, 3)
        said = scale(job.run_dir, 3, "--reason", "inference needs a node")
        assert "3 replicas. Node 3 is free" in said and "has stopped the free nodes" in said
        refused = call("scale", job.run_dir, "--replicas", 5)
        assert refused.exit_code == 2 and "at most 4 replicas" in refused.output
        job.trains_on(0, 1, 2)
        status = healthy_status(job)
        assert (status["replicas"], status["wanted_replicas"], status["spares"]) == (3, 3, [])
        end(job, started)
    assert sizes(job) == [2, 4, 3] and not job.entries("failure")
    assert not any(plan["redone"] for plan in job.entries("plan"))
    assert "inference needs a node" in job.entries("plan")[-1]["reason"]
    assert json.loads((job.run_dir / "summary.json").read_text())["ledger"]["degraded"] == 0


def test_a_job_without_a_range_shrinks_is_repaired_and_grows_back(tmp_path):
    """With processes for agents, a pipeline, a divided optimizer, and another leader."""
    job = Job(tmp_path).write(
        replicas=3,
        parallel={"pipeline": 2, "replicas": 3},
        train=SMALL_JOB["train"]
        | {"steps": 100_000, "decay_steps": 100, "seq_length": 8, "shard_optimizer": True},
        health={"agent_timeout_seconds": 20, "quarantine_max_seconds": 0.01},
        store={"kind": "etcd"},
    )

    def inject(*words):
        assert not call("inject", job.run_dir, "sigkill", "--yes", *words).exit_code

    with launch(["run", *job.words], PACED) as started:
        job.trains_on(0, 1, 2)
        assert "Node 2 is free" in scale(job.run_dir, 2)
        assert call("scale", job.run_dir, "--replicas", 4).exit_code == 2
        inject("--component", "controller")
        until(lambda: job.entries("took_over"), job.logs)
        inject("--slot", "1.0", "--heal-at-step", 0)
        until(lambda: job.entries("failure") and len(sizes(job)) > 2 and sizes(job)[-1] == 2)
        job.trains_on(0, 1)
        assert healthy_status(job)["replicas"] == 2
        scale(job.run_dir, 3)
        job.trains_on(0, 1, 2)
        assert healthy_status(job)["replicas"] is None
        end(job, started)
    assert len(job.entries("failure")) == 1


def test_on_many_hosts_the_job_takes_an_agent_that_joins_and_lets_it_go(tmp_path):
    etcd = PrivateEtcd(tmp_path / "etcd.log")
    store = {"kind": "etcd", "endpoints": [etcd.endpoint]}
    job = Job(tmp_path).write(parallel={"replicas": 2, "max_replicas": 4}, store=store)
    with ExitStack() as processes:
        asyncio.run(etcd.start())
        processes.callback(lambda: asyncio.run(etcd.stop()))

        def start(*words):
            return processes.enter_context(launch([*words, *job.words], PACED))

        start("controller")
        agents = [start("agent", "--node", str(node), "--host", "127.0.0.1") for node in (0, 1)]
        job.trains_on(0, 1)
        agents.append(start("agent", "--node", "3", "--host", "127.0.0.1"))
        job.trains_on(0, 1, 3)
        assert "everstep agent --node N" in scale(job.config, 4, "--no-wait")
        assert "4 requested" in call("status", job.config).output
        assert call("scale", job.config, "--replicas", 4, "--timeout", 0).exit_code == 6
        assert "Node 3 is free" in scale(job.config, 2)
        agents[2].process.terminate()
        assert agents[2].process.wait() == 0
        job.trains_on(0, 1)
        healthy_status(job)
        assert not call("stop", job.config, "--save").exit_code
    assert sizes(job) == [2, 3, 2] and not job.entries("failure")
    job.check_like_calm()
