"""A node loses its connection to etcd, while its rank lives on and can still reach the others.

A proxy makes the partition, so that only the connections to etcd are cut.
"""

import asyncio
import os
import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from threading import Thread

import psutil
import pytest
import yaml

from everstep.trainer.tools.emulator import reports
from tests.e2e.torchrun.jobs import SECONDS, Job, until
from tests.gpu.stock_megatron.oracle import FOCAL, words
from tests.integration.store.proxy import Proxy
from tests.integration.store.servers import etcd_members
from tests.megatron.support import jobs
from tests.megatron.support.jobs import TINY
from tests.megatron.support.nodes import environment
from tests.support.etcd_members import Member, other_nodes
from tests.support.launcher import Run, launch_forked

__all__ = ["environment"]

# A rank that the test holds must not count as hung.
SETTINGS = (*jobs.SETTINGS, "health.lease_seconds=10", "health.progress_floor_seconds=600")


def obey_holds(node):
    """A patch: the rank waits before step N for as long as a file `hold-NODE-N` exists."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        begin(steps, number)
        hold = Path(f"hold-{node}-{number}")
        if hold.exists():
            Path(f"reached-{node}-{number}").touch()
            until(lambda: not hold.exists())

    StepCoordinator.step_begins = beginning


class Cluster(ExitStack):
    """etcd, a controller, and agents with one GPU each. Node 1 reaches etcd through the proxy."""

    def __init__(self, folder):
        super().__init__()
        self.job, self.folder, self._launches = Job(folder), folder, []

    def start(self, spares=0, settings=()):
        """Start all but the spare nodes, which could otherwise get into the first plan."""
        script = {"path": str(FOCAL), "arguments": words(*TINY)}
        cluster = {"nodes": 2 + spares, "devices_per_node": 1, "spare_devices": spares}
        self.job.config.write_text(yaml.safe_dump({"script": script, "cluster": cluster}))
        self._settings = (*SETTINGS, *settings)
        ((self._etcd, etcd),) = self.enter_context(etcd_members(self.folder, 1)).items()
        self._start_proxy()
        self._launch("controller", self._etcd, ["controller"])
        self.start_agent(0)
        self.start_agent(1)
        self.wait_for(lambda: self.job.entries("workers_ready"))
        self.enter_context(other_nodes(lambda: Member(psutil.Process(etcd.pid))))

    def start_agent(self, node):
        endpoint = self._proxy.endpoint if node == 1 else self._etcd
        patches = partial(jobs.record_ranks, self.folder), partial(obey_holds, node)
        self._launch(f"node{node}", endpoint, ["agent", "--node", str(node)], patches)

    def _launch(self, name, endpoint, command, patches=()):
        settings = (*self._settings, f"store.endpoints=[{endpoint}]")
        arguments = [*command, *self.job.words, *(f"--set={each}" for each in settings)]
        patches = (partial(os.chdir, self.folder), *patches)
        launch = launch_forked(arguments, self.folder / f"{name}.out", patches)
        self._launches.append(self.enter_context(launch))

    def _start_proxy(self):
        self._loop = asyncio.new_event_loop()
        self.callback(self._loop.close)
        thread = Thread(target=self._loop.run_forever)
        thread.start()
        self.callback(thread.join)
        self.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        self._proxy = self._await(Proxy(self._etcd).__aenter__())
        self.callback(lambda: self._await(self._proxy.__aexit__()))

    def _await(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(SECONDS)

    def cut(self):
        self._await(self._proxy.cut())

    def heal(self):
        self._loop.call_soon_threadsafe(self._proxy.heal)

    def hold(self, node, step):
        (self.folder / f"hold-{node}-{step}").touch()

    def release(self, node, step):
        (self.folder / f"hold-{node}-{step}").unlink()

    def wait_for(self, happened):
        def has_happened():
            assert all(each.process.poll() is None for each in self._launches), self.job.logs()
            return happened()

        until(has_happened, self.job.logs)

    def wait_for_hold(self, node, step):
        self.wait_for((self.folder / f"reached-{node}-{step}").exists)

    def workers(self, node):
        """All workers that the node has ever offered to the controller."""
        entries = self.job.entries("workers_ready")
        return {worker for each in entries if each["node"] == node for worker in each["ready"]}

    def output(self, node):
        return (self.folder / f"node{node}.out").read_text()

    def finish(self):
        """Wait for all processes to succeed, and return what `jobs.run_job` would."""
        assert {each.process.wait(SECONDS) for each in self._launches} == {0}, self.job.logs()
        left = tuple(name for each in self._launches for name in each.process.left_running)
        run = Run(self.job.run_dir, 0, self.job.logs(), left)
        return jobs.Job(self.folder, run, reports.read_reports(self.folder / "reports.jsonl"))


@pytest.fixture
def reference(stock):
    return stock(*TINY, ranks=2)


@pytest.fixture
def cluster(reference, environment, tmp_path, monkeypatch):
    monkeypatch.setenv(reports.VARIABLE, str(tmp_path / "reports.jsonl"))
    with Cluster(tmp_path) as made:
        yield made


def test_a_spare_replaces_a_node_that_is_cut_off_and_the_node_rejoins(cluster, reference):
    cluster.hold(node=1, step=3)
    cluster.hold(node=2, step=4)
    cluster.start(spares=1)
    cluster.wait_for_hold(node=1, step=3)
    cluster.start_agent(2)
    cluster.wait_for(lambda: cluster.workers(2))

    cluster.cut()
    cluster.wait_for_hold(node=2, step=4)
    # The replaced rank has heard nothing of the new plan, and is free to continue with the old one.
    cluster.release(node=1, step=3)
    cluster.heal()
    cluster.wait_for(lambda: len(cluster.workers(1)) > 1)
    cluster.release(node=2, step=4)

    job = cluster.finish()
    jobs.check_same_bits(job, reference)
    (failure,) = job.entries("failure")
    assert (failure["kind"], failure["device"]) == ("node_lost", "node1/0")
    assert failure["evidence"] == "its agent's lease ended"
    _, recovery = job.entries("plan")
    assert (recovery["action"], recovery["state_source"]) == ("SWAP_SPARE", "peers")
    assert recovery["lost_steps"] == 0
    output = cluster.output(1)
    (committed,) = re.findall(r"continued without node 1, .* committed was (-?\d+)\.", output)
    assert int(committed) < 3


@pytest.mark.chaos
def test_a_job_without_a_spare_waits_for_the_node_and_trains_on_it_again(cluster, reference):
    cluster.hold(node=1, step=3)
    cluster.start(settings=["parallel.min_replicas=2", "cluster.return_timeout_seconds=600"])
    cluster.wait_for_hold(node=1, step=3)
    cluster.cut()
    cluster.wait_for(lambda: cluster.job.entries("failure"))
    cluster.heal()
    cluster.wait_for(lambda: len(cluster.workers(1)) > 1)
    cluster.release(node=1, step=3)

    job = cluster.finish()
    jobs.check_same_bits(job, reference)
    assert [entry["kind"] for entry in job.entries("failure")] == ["node_lost"]
    assert job.entries("plan")[-1]["lost_steps"] == 0
    before, after = job.processes
    assert before[1] != after[1], "the rank that was cut off must not train again"


@pytest.mark.chaos
def test_training_continues_through_a_partition_that_is_shorter_than_the_lease(cluster, reference):
    cluster.hold(node=1, step=1)
    cluster.hold(node=1, step=5)
    cluster.start(settings=["health.lease_seconds=120"])
    cluster.wait_for_hold(node=1, step=1)
    cluster.cut()
    cluster.release(node=1, step=1)
    cluster.wait_for_hold(node=1, step=5)
    cluster.wait_for(lambda: "is not responding" in cluster.output(1))
    cluster.heal()
    cluster.release(node=1, step=5)

    job = cluster.finish()
    jobs.check_same_bits(job, reference)
    assert len(job.entries("plan")) == 1 and not job.entries("failure")
