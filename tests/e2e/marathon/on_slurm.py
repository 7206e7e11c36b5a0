"""A batch job on the local Slurm, and what that cluster does to it."""

import math
import re
import time

import psutil

from everstep.elastic.run_files.tail import Tail
from everstep.trainer.tools.emulator.hardware import FOLDER, Hardware
from tests.e2e.marathon.job import NODES
from tests.emulator import ROOT
from tests.support.etcd_members import members_among

CLUSTER_NODES = NODES + 2
"""The job can replace the first two nodes that fail, but not the third."""
FINAL_STATES = "COMPLETED", "FAILED", "CANCELLED", "NODE_FAIL", "TIMEOUT", "PREEMPTED"
NOTICE_SECONDS = 75
"""The least time that is left of an allocation whose limit has been lowered."""
LONG_PACE_SECONDS = 10


def script_of_the_manual(training_script):
    """The batch script that the manual links to, for a few nodes of one GPU."""
    script = (ROOT / "deploy/slurm/job.sh").read_text()
    for pattern, replacement in {
        "--nodes=32 --gpus-per-node=8": f"--nodes={NODES - 1}-{NODES} --gpus-per-node=1",
        "--nnodes 32": f"--nnodes {NODES}",
        "pretrain_gpt.py": str(training_script),
    }.items():
        script, count = re.subn(pattern, replacement, script)
        assert count == 1, pattern
    return script


class BatchJob:
    """Submits `script` in `folder`, and is the course's `Cluster`."""

    def __init__(self, slurm, script, folder):
        self.slurm = slurm
        self.storage = slurm.storage
        self._journal = folder / "runs/gpt/journal.jsonl"
        self._hardware = slurm.folder / "hardware"
        slurm.environment[FOLDER] = str(self._hardware)
        self.number = slurm("sbatch", "--parsable", input=script, cwd=folder)
        self.fields = slurm.job(self.number)
        self.allocations = {}
        """The nodes of each allocation, by its number of restarts."""
        self.in_repair = []
        self._output = folder / f"slurm-{self.number}.out"
        self._time_limit = self.fields["TimeLimit"]
        self._released = {"0"}
        self._polled_at = time.monotonic()

    def poll(self):
        if time.monotonic() > self._polled_at + 1:
            self._refresh()
        state = self.fields["JobState"]
        return f"{state} {self.fields['ExitCode']}" if state in FINAL_STATES else None

    def has_idle_nodes(self):
        return "idle" in self.slurm("sinfo", "-h", "-o", "%T").split()

    def logs(self):
        output = self._output.read_text(errors="replace") if self._output.exists() else ""
        return "\n".join([self.slurm("sinfo"), self.slurm("squeue"), output[-4000:]])

    def follow_journal(self):
        return Tail(self._journal, self._journal.stat().st_size)

    def etcd_members(self):
        own = str(self._hardware)
        return members_among(psutil.process_iter(), lambda it: it.environ().get(FOLDER) == own)

    def hardware(self, node):
        return Hardware(self._hardware, f"n{node}")

    def update(self, *fields):
        self.slurm("scontrol", "update", f"JobId={self.number}", *fields)

    def _refresh(self):
        self._polled_at = time.monotonic()
        self.fields = self.slurm.job(self.number)
        state = self.fields["JobState"]
        restarts = self.fields["Restarts"]
        if state == "RUNNING" and restarts not in self.allocations:
            self.allocations[restarts] = self.fields["NodeList"]
            print(f"Allocation {len(self.allocations)} has {self.fields['NodeList']}.", flush=True)
        if state == "PENDING" and restarts not in self._released:
            self._released.add(restarts)
            self.update(f"TimeLimit={self._time_limit}")
            self.slurm.shorten_hold(self.number)


def time_limit(course, rng):
    """The allocation's end is brought forward, as if its hours had passed."""
    hours, minutes, seconds = map(int, course.cluster.fields["RunTime"].split(":"))
    elapsed = 3600 * hours + 60 * minutes + seconds
    try:
        course.cluster.update(f"TimeLimit={math.ceil((elapsed + NOTICE_SECONDS) / 60)}")
    except AssertionError as error:
        if "DB index" not in str(error):
            raise
        # Without accounting, Slurm refuses to update an allocation that it has taken a node from.
        course.say("  The time limit has to wait for the next allocation.")
        preempt(course, rng)
        course.train_to(course.iteration + 2)
        time_limit(course, rng)
    else:
        _await_next_allocation(course)


def preempt(course, _rng):
    submit_urgent_job(course.cluster)
    _await_next_allocation(course)


def submit_urgent_job(cluster):
    """A short job of a higher priority needs the same nodes."""
    nodes = f"--nodes={CLUSTER_NODES - len(cluster.in_repair)}"
    cluster.slurm("sbatch", "--partition=urgent", "--exclusive", nodes, "--wrap=true")


def preempt_twice(course, rng):
    """The second time, the job is probably still starting."""
    preempt(course, rng)
    kept = course.kept
    last_begun = course.iteration
    course.pause(rng.uniform(0, 45))
    preempt(course, rng)
    if course.kept == last_begun:
        # The previous allocation may have begun that iteration after its notice.
        course.kept = kept


def lose_node(course, rng):
    _make_growth_pay(course)
    _power_off(course, _any_node(course, rng))


def kill_gpu(course, rng):
    """It refuses every process, while Slurm takes its node for healthy."""
    node = _any_node(course, rng)
    course.cluster.hardware(node).kill_gpu(0)
    course.say(f"  Killed the GPU of n{node}.")
    _await_replacement(course, node)


def break_link(course, rng):
    """NCCL fails at both ends, and everything else still reaches the node."""
    node = _any_node(course, rng)
    course.cluster.hardware(node).break_link([0], "error")
    course.say(f"  Broke the link of n{node}.")
    _await_replacement(course, node)


def repair_node(course, rng):
    """The allocation ends just as the job of a single node starts on the repaired one."""
    cluster = course.cluster
    node = cluster.in_repair.pop()
    cluster.hardware(node).repair()
    cluster.slurm.boot(node)
    course.say(f"  Repaired n{node}.")
    rng.choice([time_limit, preempt])(course, rng)


def kill_launcher(course, rng):
    """srun's task dies, on a node that stays healthy."""
    _make_growth_pay(course)
    ranks = course.ranks
    process = rank = any_rank(course, rng)
    while process.parent().name() != "slurmstepd":
        process = process.parent()
    course.say(f"  Killed the task on {process.environ()['SLURMD_NODENAME']}.")
    process.kill()
    # The node may first be quarantined, and its return would then fall into the next trouble.
    course.until(
        "the node's return", lambda: course.ranks >= ranks and rank.pid not in course.pids.values()
    )


def _make_growth_pay(course):
    """A requeue is only worth its pause while the run's end is far away."""
    if course.cluster.has_idle_nodes():
        course.job.set_pace(LONG_PACE_SECONDS)


def _await_replacement(course, node):
    """The node goes to repair only after the job has requeued itself without it."""
    cluster = course.cluster
    before = len(cluster.allocations)
    _make_growth_pay(course)
    course.until(f"the job to train without n{node}", lambda: course.ranks < NODES)
    course.until(f"a requeue to replace n{node}", lambda: len(cluster.allocations) > before)
    hosts = cluster.slurm("scontrol", "show", "hostnames", cluster.fields["NodeList"]).split()
    assert f"n{node}" not in hosts, f"The job has got n{node} again.\n{cluster.logs()}"
    _power_off(course, node)


def _power_off(course, node):
    cluster = course.cluster
    cluster.slurm.lose(node)
    cluster.in_repair.append(node)
    course.say(f"  Lost n{node}.")
    course.until(f"Slurm to miss n{node}", lambda: cluster.slurm.state(node).startswith("down"))


def _any_node(course, rng):
    return node_of(any_rank(course, rng))


def node_of(process):
    return int(process.environ()["SLURMD_NODENAME"].removeprefix("n"))


def any_rank(course, rng):
    return psutil.Process(course.pids[rng.randrange(course.ranks)])


def _await_next_allocation(course):
    running = course.iteration
    before = len(course.cluster.allocations)
    course.until("the next allocation", lambda: len(course.cluster.allocations) > before)
    course.kept = running
