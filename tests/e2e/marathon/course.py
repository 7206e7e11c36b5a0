"""Takes a job through a schedule of troubles, on any cluster and under any launcher.

It sees only what the script records, and what the cluster says.

The run has a generated history of 500,000 iterations and 100 launches, and trains 600 more on three
nodes. The seed chooses the order, iterations and victims of the troubles. A new trouble is a
function in `troubles`, in `outages` or in its cluster's file, and an entry in that cluster's
schedule.
"""

import json
import os
import random
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

import psutil

from everstep.elastic.run_files.tail import Tail
from tests.e2e.marathon.job import END, NODES, START

SEED = int(os.environ.get("EVERSTEP_SEED", "0"))
PATIENCE_SECONDS = 600
"""For anything to happen; spent only by a test that fails."""
SLOW_PACE_SECONDS = 2
"""At full speed, the job would use up its iterations while a lease or a time limit runs out."""
LAST_TROUBLE = END - 120


class Cluster(Protocol):
    """What every cluster provides. Its own troubles may use more."""

    def poll(self) -> str | None:
        """Do the scheduler's chores. Once the job has ended for good, return how."""

    def has_idle_nodes(self) -> bool:
        """Whether a job that has shrunk could get another node."""

    def etcd_members(self) -> list:
        """The running members of the job's etcd."""

    def follow_journal(self) -> Tail:
        """The journal's entries from now on."""

    def logs(self) -> str:
        """The ends of the logs, for a failure's message."""


class Entry(NamedTuple):
    """A trouble, the earliest iteration in which it comes, and the seed of its own choices."""

    trouble: Callable
    iteration: int
    seed: float


def draw_schedule(rng, in_order, at_any_time):
    """Mix two lists of troubles, and give each a random iteration in its share of the run."""
    troubles = list(in_order)
    for trouble in at_any_time:
        troubles.insert(rng.randint(0, len(troubles)), trouble)
    share = (LAST_TROUBLE - START) // len(troubles)
    return [
        Entry(trouble, START + number * share + rng.randint(2, share), rng.random())
        for number, trouble in enumerate(troubles)
    ]


class Course:
    def __init__(self, job, cluster: Cluster):
        self.job = job
        self.cluster = cluster
        self.iteration = START
        """The highest iteration that a rank has begun."""
        self.ranks = 0
        self.pids = {}
        """The process that each rank last had, by its ID on its own host or in its container."""
        self.kept = START
        """A trouble that gives notice sets this to the iteration that the job must have saved."""
        self.lost_despite_notice = set()
        self.dropped = set()
        """Ranks that the job has gone on without, but that may yet wake and note a microbatch."""
        self._pid_namespaces = {}
        self._late_passes = []
        self._begun = set()
        self._passes = Tail(job.passes)
        self._began = time.monotonic()

    def run(self, schedule):
        """Follow a submitted job to its end, and return what `Cluster.poll` says of that."""
        self.say(", ".join(f"{each.trouble.__name__} at {each.iteration}" for each in schedule))
        for number, entry in enumerate(schedule, start=1):
            rng = random.Random(entry.seed)
            self.train_to(entry.iteration)
            self.pause(rng.uniform(0, 0.5))
            self.job.set_pace(SLOW_PACE_SECONDS)
            self.say(f"Trouble {number} of {len(schedule)}: {entry.trouble.__name__}")
            entry.trouble(self, rng)
            self._await_recovery()
            self.job.set_pace(0)
            self.train_to(self.iteration + 2)
        self.train_to(END)
        ending = self.until("the job's end", self.cluster.poll)
        self.say(f"The job has ended: {ending}")
        self._remove_late_passes()
        return ending

    def say(self, text):
        seconds = time.monotonic() - self._began
        print(f"[{seconds:4.0f} s, iteration {self.iteration}, DP{self.ranks}] {text}", flush=True)

    def until(self, what, happened):
        """Return what `happened` returns, once that is something. Fails if the job ends first."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            ending = self.cluster.poll()
            self._read_passes()
            if found := happened():
                return found
            if ending:
                self._fail(f"The job has ended ({ending}) before {what}")
            if time.monotonic() > deadline:
                self._fail(f"Waited {PATIENCE_SECONDS} s in vain for {what}")
            time.sleep(0.05)

    def pause(self, seconds):
        end = time.monotonic() + seconds
        self.until("the next trouble", lambda: time.monotonic() >= end)

    def train_to(self, goal):
        for each in range(self.iteration + 1, goal + 1):
            self.until(f"iteration {each}", lambda each=each: self.iteration >= each)

    def process_of(self, rank):
        """Find a rank's process, which has another ID here if it runs in a container."""
        for pid in psutil.pids():
            with suppress(OSError):
                if Path(f"/proc/{pid}/ns/pid").stat().st_ino == self._pid_namespaces[rank]:
                    status = Path(f"/proc/{pid}/status").read_text()
                    if re.search(rf"^NSpid:.*\t{self.pids[rank]}$", status, re.MULTILINE):
                        return psutil.Process(pid)
        return self._fail(f"The process of rank {rank} is gone")

    def _await_recovery(self):
        self._read_passes()
        # The ranks that survive a trouble may still finish their iteration, and begin another.
        self._begun.clear()
        self.until("the job's recovery", lambda: len(self._begun) > 2)
        self.say("  The job trains.")
        ranks = self.ranks
        if ranks < NODES and self.cluster.has_idle_nodes():
            self.until("the job's growth onto idle nodes", lambda: self.ranks > ranks)

    def _read_passes(self):
        for line in self._passes.read():
            if line["pid"] in self.dropped:
                self._late_passes.append(line)
                continue
            self.iteration = max(self.iteration, line["iteration"])
            self._begun.add(line["iteration"])
            if line["is_training"] and line["iteration"] <= self.kept:
                self.lost_despite_notice.add(line["iteration"])
            self.pids[line["rank"]] = line["pid"]
            self._pid_namespaces[line["rank"]] = line["pid_namespace"]
            if line["ranks"] != self.ranks:
                self.ranks = line["ranks"]
                self.say(f"  Iteration {line['iteration']} runs on {self.ranks} of {NODES} GPUs.")

    def _remove_late_passes(self):
        """The oracle would take them for part of the last attempt at their iteration."""
        lines = self.job.passes.read_text().splitlines(keepends=True)
        kept = [line for line in lines if json.loads(line) not in self._late_passes]
        self.job.passes.write_text("".join(kept))

    def _fail(self, reason):
        self.say(reason)
        raise AssertionError(f"{reason}. See {self.job.folder}.\n{self.cluster.logs()}")
