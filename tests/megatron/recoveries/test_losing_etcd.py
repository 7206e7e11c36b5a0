"""A job outlives its own etcd, and only one half of it ever continues.

Each node has one GPU, and all but one are spares, so the job keeps stock Megatron's bits.
"""

import errno
import os
import signal
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from everstep.elastic.allocation import node_rendezvous
from everstep.elastic.allocation.node_rendezvous import StartFolder
from tests.e2e.torchrun.jobs import SECONDS, Job, until
from tests.e2e.torchrun.test_torchrun import lose
from tests.emulator import ROOT
from tests.gpu.stock_megatron.oracle import words
from tests.harm.oracle import no_harm
from tests.megatron.recoveries.test_on_several_hosts import environment
from tests.megatron.support.jobs import TINY
from tests.support.launcher import launch_forked

__all__ = ["environment"]

FLAGS = (*TINY, "--train-iters 16")


def lose_rendezvous_while(marker):
    """A patch: the node cannot use the run's `allocations` while this file exists."""

    def failing(function, instead):
        return lambda *args: instead() if marker.exists() else function(*args)

    def fail():
        raise OSError(errno.EIO, "Input/output error")

    node_rendezvous.changed_at = failing(node_rendezvous.changed_at, fail)
    StartFolder.decide = failing(StartFolder.decide, fail)
    StartFolder.read = failing(StartFolder.read, lambda: None)
    StartFolder.show_life = failing(StartFolder.show_life, lambda: None)


class Nodes(ExitStack):
    def __init__(self, folder, count, *settings):
        super().__init__()
        self.job = Job(folder)
        self.folder = folder
        self.running = {}
        # A rank that the test holds must not count as hung.
        settings += ("health.progress_floor_seconds=600",)
        settings += (f"cluster.spare_devices={count - 1}",)
        self._options = f"--nnodes {count}", *(f"--set {each}" for each in settings)
        self.enter_context(no_harm(folder, "run", "--save save"))

    def start(self, *nodes):
        for node in nodes:
            line = words(
                f"megatron --nproc-per-node 1 --node-rank {node} --master-addr 127.0.0.1",
                *self._options,
                f"--run-dir run {ROOT}/tests/e2e/slurm/pretrain_gated.py",
                *FLAGS,
                "--save save --save-interval 100",
            )
            cut = partial(lose_rendezvous_while, self.folder / f"cut-{node}")
            patches = partial(os.chdir, self.folder), cut
            launch = launch_forked(line, self.folder / f"node{node}.out", patches)
            self.running[node] = self.enter_context(launch)

    def hold_at(self, step):
        """Let the job train up to this step."""
        hold = self.folder / f"hold-{step}"
        hold.touch()
        for file in set(self.folder.glob("hold-*")) - {hold}:
            file.unlink()

    def train_until(self, step):
        self.hold_at(step)
        self.wait_for((self.folder / f"reached-{step}").exists)

    def wait_for(self, happened):
        def has_happened():
            assert all(it.process.poll() is None for it in self.running.values()), self.job.logs()
            return happened()

        until(has_happened, self.job.logs)

    def has_ready(self, *nodes):
        """Whether these nodes have had a worker in the latest launch."""
        since = max((each["at"] for each in self.job.entries("restart")), default=0)
        entries = self.job.entries("workers_ready")
        return {each["node"] for each in entries if each["ready"] and each["at"] > since} >= {
            *nodes
        }

    def signal_all(self, node, number):
        launch = self.running[node]
        for pid in (launch.process.pid, *launch.descendants()):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def rank_held_at(self, step):
        (file,) = self.folder.glob(f"held-{step}-*")
        return psutil.Process(int(file.name.rpartition("-")[2]))

    def finish(self, expected):
        self.hold_at(100)
        codes = {each.process.wait(SECONDS) for each in self.running.values()}
        assert codes == {0}, self.job.logs()
        assert [(line["step"], line["loss"]) for line in self.job.steps()] == [*enumerate(expected)]

    def launched(self, number):
        return [info["node"] for info in self.job.membership(number)["cards"]]


@pytest.fixture
def expected(stock):
    return stock(*FLAGS, ranks=1).losses


def test_job_continues_when_the_only_member_of_its_etcd_drains(expected, environment, tmp_path):
    with Nodes(tmp_path, 2) as nodes:
        nodes.hold_at(4)
        nodes.start(0, 1)
        nodes.train_until(4)
        nodes.wait_for(lambda: nodes.has_ready(0, 1))
        leaving = nodes.running.pop(0).process
        leaving.send_signal(signal.SIGTERM)
        nodes.wait_for(lambda: "has asked the job to save" in (tmp_path / "node0.out").read_text())
        nodes.hold_at(100)
        assert leaving.wait(SECONDS) == 18, nodes.job.logs()
        nodes.finish(expected)
    assert nodes.launched(2) == [1]
    assert "received SIGTERM" in nodes.job.entries("restart")[-1]["reason"]
    assert not any(each["steps"] for each in nodes.job.entries("taken_back"))


@pytest.mark.chaos
def test_job_continues_when_all_of_its_first_three_nodes_go_in_turn(
    expected, environment, tmp_path
):
    with Nodes(tmp_path, 4) as nodes:
        nodes.hold_at(3)
        nodes.start(0, 1, 2, 3)
        nodes.train_until(3)
        nodes.wait_for(lambda: nodes.has_ready(0, 1, 2, 3))
        for node, step in enumerate((6, 9, 12)):
            lose(nodes.running.pop(node))
            nodes.train_until(step)
        nodes.finish(expected)
    assert (nodes.launched(2), nodes.launched(3)) == ([2, 3], [3])


@pytest.mark.chaos
def test_frozen_half_with_the_old_etcd_writes_nothing_and_rejoins(expected, environment, tmp_path):
    with Nodes(tmp_path, 5, "health.spawn_timeout_seconds=160") as nodes:
        nodes.hold_at(4)
        nodes.start(*range(5))
        nodes.train_until(4)
        nodes.wait_for(lambda: nodes.has_ready(*range(5)))
        for node in 0, 1:
            nodes.signal_all(node, signal.SIGSTOP)
        nodes.train_until(10)
        saved = set(tmp_path.glob("save/*/**/*"))
        plans = nodes.job.entries("plan")
        for node in 0, 1:
            nodes.signal_all(node, signal.SIGCONT)
        nodes.wait_for(lambda: nodes.has_ready(*range(5)))
        assert set(tmp_path.glob("save/*/**/*")) == saved
        assert nodes.job.entries("plan") == plans and not nodes.job.entries("failure")
        nodes.finish(expected)
    assert nodes.launched(2) == [2, 3, 4]


@pytest.mark.chaos
def test_minority_without_the_run_directory_stops_but_a_whole_job_does_not(
    expected, environment, tmp_path
):
    with Nodes(tmp_path, 5) as nodes:
        nodes.hold_at(4)
        nodes.start(*range(5))
        nodes.train_until(4)
        nodes.wait_for(lambda: nodes.has_ready(*range(5)))
        cuts = [Path(tmp_path, f"cut-{node}") for node in range(5)]
        for file in cuts:
            file.touch()
        nodes.wait_for(lambda: not StartFolder(tmp_path / "run/allocations/1").lives())
        nodes.train_until(8)
        rank = nodes.rank_held_at(8)
        assert len(nodes.job.entries("plan")) == 1
        # To nodes 0 and 1, whose etcd has a quorum, these may be starting the job again.
        for node in 2, 3, 4:
            nodes.signal_all(node, signal.SIGSTOP)
        nodes.wait_for(lambda: not rank.is_running())
        assert not list(tmp_path.glob("save/everstep/snapshot-*"))
        for file in cuts:
            file.unlink()
        for node in 2, 3, 4:
            nodes.signal_all(node, signal.SIGCONT)
        nodes.finish(expected)
    assert not any(each["steps"] for each in nodes.job.entries("taken_back"))
