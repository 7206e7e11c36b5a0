"""A job that trains in the background, while its test signals it or runs commands on it.

def test_sigterm_saves(job):
    job.configure(gpus=2)
    launcher = job.start("run")
    job.trains_with("node0/0", "node0/1")
    assert job.end(launcher, signal.SIGTERM).exit_code == ExitCode.SAVED
"""

import asyncio
import signal
import sys
from contextlib import ExitStack
from itertools import count

import pytest
import yaml

from everstep.elastic.store.private_etcd import PrivateEtcd
from everstep.trainer.tools.emulator.environment import MAX_GPUS
from tests.e2e.torchrun.jobs import SECONDS, Job, until
from tests.emulator.environment import variables
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.gpu.stock_megatron.oracle import words
from tests.harm.oracle import no_harm
from tests.megatron.support import PROGRAMS
from tests.support.launcher import Run, launch, launch_forked

PACED = PROGRAMS / "pretrain_paced.py"
# A checkpoint of another size loses the dropout masks, and Adam would amplify tiny rounding errors.
ENDLESS = f"""{SMALL} {LOCAL_LAYERS} --num-layers 1 --global-batch-size 4 --eval-iters 0
--hidden-dropout 0 --attention-dropout 0 --lr 1e-3 --adam-eps 1e-3
--train-iters 100000 --eval-interval 100000"""
SAVES = "--save saved --save-interval 100000"
HEALTH = {"quarantine_seconds": 0.1, "quarantine_max_seconds": 0.1}
EVERSTEP = sys.executable, "-m", "everstep"
OWN_ETCD = {"kind": "etcd"}
"""The `store` with which the launcher starts an etcd, and a process for each controller and agent.
These are new interpreters, so each node imports Megatron again."""


class BackgroundJob(Job):
    """A job file, and the commands that run it. `cleanup` ends whatever is left of them."""

    def __init__(self, folder, cleanup):
        super().__init__(folder)
        self._cleanup = cleanup
        self._numbers = count()
        self._logs = {}

    def configure(self, *flags, nodes=1, gpus=1, spares=0, script=PACED, health=(), **sections):
        """Write the job file. Unless `flags` say otherwise, it trains until the test ends it."""
        settings = {
            "job": "run1",
            "script": {
                "path": str(script),
                "arguments": words(ENDLESS, SAVES, *flags),
            },
            "cluster": {"nodes": nodes, "devices_per_node": gpus, "spare_devices": spares},
            "megatron": {"max_snapshot_overhead": None},
            "health": HEALTH | dict(health),
        }
        self.config.write_text(yaml.safe_dump(settings | sections))

    def faults(self, *faults):
        """Write a faults file, and return the option that names it."""
        (self.folder / "faults.yaml").write_text(yaml.safe_dump(list(faults)))
        return f"--faults={self.folder}/faults.yaml"

    def start(self, command, *options, program=None, patches=()):
        """Start `everstep COMMAND` on this job. The imports are done, unless a `program` such as
        `EVERSTEP` runs it."""
        return self.launch([command, *self.words, *options], program=program, patches=patches)

    def launch(self, arguments, program=None, patches=()):
        """Like `start`, for any command line."""
        log = self.folder / f"{next(self._numbers)}-{arguments[0]}.out"
        log.touch()
        arguments = [*map(str, arguments)]
        if program is None:
            launching = launch_forked(arguments, log, patches)
        else:
            launching = launch(arguments, ("sh", "-c", 'exec "$@" >>"$0" 2>&1', log, *program))
        started = self._cleanup.enter_context(launching)
        self._logs[started] = log
        return started

    def output(self, started):
        return self._logs[started].read_text()

    def wait_for(self, happened):
        """What `happened` returns, once that is something. Fails if all commands end before."""

        def has_happened():
            is_over = all(each.process.poll() is not None for each in self._logs)
            found = happened()
            assert found or not (self._logs and is_over), self.logs()
            return found

        return until(has_happened, self.logs)

    def says(self, started, text):
        self.wait_for(lambda: text in self.output(started))

    def trains_with(self, *devices):
        """Wait for three new steps on just these devices, such as node0/1."""
        seen = len(self.steps())

        def does():
            since = max((each["at"] for each in self.entries("restart")), default=0)
            plans = [plan for plan in self.entries("plan") if plan["at"] > since]
            slots = {slot: worker for plan in plans for slot, worker in plan["slots"].items()}
            used = {worker.partition("#")[0] for worker in slots.values() if worker}
            generations = [step["generation"] for step in self.steps()[seen:]]
            return used == {*devices} and generations.count(plans[-1]["generation"]) >= 3

        self.wait_for(does)

    def finish(self, started):
        """Wait for a command to end, and return its `Run`."""
        code = started.process.wait(SECONDS)
        return Run(self.run_dir, code, self.output(started), started.left_over())

    def end(self, started, number=signal.SIGTERM):
        started.process.send_signal(number)
        return self.finish(started)

    def check_losses(self, stock, *flags, unrecorded=()):
        """Assert that the job has each step but the `unrecorded` once, with the loss of stock."""
        steps = self.steps()
        numbers = [step for step in range(len(steps) + len(unrecorded)) if step not in unrecorded]
        assert [line["step"] for line in steps] == numbers, self.logs()
        # Rounded up, so that several tests share a stock run.
        length = 2 ** max(7, numbers[-1].bit_length())
        losses = stock(ENDLESS, *flags, f"--exit-interval {length}").losses
        expected = [losses[step] for step in numbers]
        assert [line["loss"] for line in steps] == pytest.approx(expected, abs=1e-4)


@pytest.fixture
def job(environment, tmp_path, monkeypatch):
    """A `BackgroundJob` in the working directory, with emulated GPUs, under `no_harm`."""
    for name, value in variables(MAX_GPUS).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    with no_harm(tmp_path, "run", SAVES, makes_folders=False), ExitStack() as cleanup:
        yield BackgroundJob(tmp_path, cleanup)


@pytest.fixture
def etcd(environment, tmp_path):
    """An etcd that outlives the job. `asyncio.run(etcd.start())` starts it."""
    server = PrivateEtcd(tmp_path / "shared-etcd.log")
    yield server
    asyncio.run(server.stop())
