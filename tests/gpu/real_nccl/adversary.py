"""Sends signals to a job's processes and breaks their connections, at random moments."""

import os
import signal
import threading
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import NamedTuple

import psutil

from tests.e2e.torchrun.jobs import until
from tests.stub_gpus.faults import break_connections

STEPS_BETWEEN = 4
FIRST_STEP = 4
WEIGHTS = {
    "SIGKILL": 4,
    "SIGKILL to the worker": 1,
    "SIGSEGV": 1,
    "SIGSTOP": 1,
    "one connection": 3,
    "all connections": 3,
}
IN_RECOVERIES = 0.3
"""The share of the failures that come before the job has recovered from the previous one."""


class Failure(NamedTuple):
    kind: str
    member: str
    is_in_recovery: bool


def steps_for(failures):
    return FIRST_STEP + (STEPS_BETWEEN + 2) * failures


def report_progress(last_step):
    """A patch: ranks tell who they are and which step they begin, and await the last failure."""
    from everstep.trainer.rank.rank import Rank
    from everstep.trainer.rank.steps import StepCoordinator

    begin, take_part = StepCoordinator.step_begins, Rank._take_part

    def taking_part(rank, assignment):
        with Path("members").open("a") as file:
            print(assignment.spec.member, os.getpid(), file=file)
        take_part(rank, assignment)

    def beginning(steps, number):
        with Path("progress").open("a") as file:
            print(number, file=file)
        if number == last_step:
            interruption = steps._watch.interruption
            until(lambda: Path("peace").exists() or interruption.has_come)
        begin(steps, number)

    StepCoordinator.step_begins, Rank._take_part = beginning, taking_part


class Adversary(threading.Thread):
    """Causes `count` failures in the job that this process runs in `folder`, until it `ends`."""

    def __init__(self, folder, seed, count):
        super().__init__(daemon=True)
        self.failures, self.ends = [], threading.Event()
        self._folder, self._random, self._count = folder, Random(seed), count

    def run(self):
        random, due = self._random, FIRST_STEP
        last_step = steps_for(self._count) - 1
        while len(self.failures) < self._count and not self.ends.is_set():
            is_in_recovery = bool(self.failures) and random.random() < IN_RECOVERIES
            while not (is_in_recovery or self._step >= due or self.ends.wait(0.02)):
                pass
            # This is no wait for something. It spreads the moments over a recovery, or a step.
            self.ends.wait(random.uniform(0, 6 if is_in_recovery else 0.5))
            self._strike(is_in_recovery)
            due = min(self._step + STEPS_BETWEEN, last_step)
        (self._folder / "peace").touch()

    @property
    def _step(self):
        with suppress(FileNotFoundError):
            return max(map(int, (self._folder / "progress").read_text().split()), default=0)
        return 0

    def _strike(self, is_in_recovery):
        (kind,) = self._random.choices([*WEIGHTS], WEIGHTS.values())
        if not (ranks := self._ranks()):
            return
        member, pid = self._random.choice(ranks)
        with suppress(psutil.NoSuchProcess):
            if "connection" in kind:
                break_connections(pid, self._random.random() if kind == "one connection" else None)
            else:
                process = psutil.Process(pid)
                # The rank of a dead worker is a zombie, whose parent is the launcher.
                if process.status() == psutil.STATUS_ZOMBIE:
                    return
                process = process.parent() if "worker" in kind else process
                process.send_signal(signal.Signals[kind.split()[0]])
            self.failures.append(Failure(kind, member, is_in_recovery))

    def _ranks(self):
        alive = {process.pid for process in psutil.Process().children(recursive=True)}
        lines = map(str.split, (self._folder / "members").read_text().splitlines())
        newest = {member.partition("#")[0]: (member, int(pid)) for member, pid in lines}
        return sorted(rank for rank in newest.values() if rank[1] in alive)
