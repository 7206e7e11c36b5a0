"""Submits, lists and cancels the Slurm jobs of single nodes (`single_nodes`).

Such a job runs the main job's batch script, and so gets the same modules, container and flags. Its
node takes on the main job's variables, so that only Slurm and that script know its own ID.
"""

from __future__ import annotations

import json
import math
import re
import threading
from collections.abc import Collection, Iterator, Mapping, MutableMapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import psutil

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.single_nodes import ACTIVE, Single
from everstep.elastic.allocation.slurm import SINGLE_NODE

OF_MAIN_JOB = (
    *("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_JOB_END_TIME", "EVERSTEP_END_FILE"),
    *("SLURM_STEP_ID", "SLURM_STEP_NUM_NODES", "SLURM_STEP_NODELIST", "SLURM_LAUNCH_NODE_IPADDR"),
)
OVERRIDES = (
    *("--nodes=1", "--no-requeue", "--export=ALL", "--open-mode=append", "--mail-type=NONE"),
    *("--array=", "--dependency=", "--nodelist=", "--begin=now", "--signal=CONT@0"),
)
"""The options that undo those lines of the script that are only meant for the main job."""
COPIED = {
    "JobName": "--job-name",
    "Account": "--account",
    "Partition": "--partition",
    "QOS": "--qos",
    "Features": "--constraint",
    "Reservation": "--reservation",
    "Comment": "--comment",
    "WorkDir": "--chdir",
}
"""The main job's fields whose options may have been on sbatch's command line."""
MEMORY = {"MinMemoryNode": "--mem", "MinMemoryCPU": "--mem-per-cpu"}
EXCLUSIVE = {
    **dict.fromkeys(("NODE", "TOPO"), "--exclusive"),
    "USER": "--exclusive=user",
    "MCS": "--exclusive=mcs",
}
GPUS = re.compile(r"gres[:/]gpu(?::([^,]+?))??(?:[:=](\d+))?(?=,|$)")
"""The type and the count in a field such as TresPerJob. A site's defaults lack `gres`."""
SUBMIT = (
    "unset SRUN_DEBUG $(printenv | grep -Eo '^SLURMD?_[A-Za-z0-9_]+' | grep -Ev '_(CONF|ARRAY)'); "
    'cd "$1" && job=$2 && shift 2 && scontrol write batch_script "$job" - | '
    r"sed -E '/^#SBATCH/s/[[:space:]](--hold|-H)([[:space:]]|$)/\2/g' | "
    'sbatch "$@"'
)
"""The shell code that submits a job's script, which may have secrets and so gets no file.

The new job's srun would take most of Slurm's variables for its options. Those of an array stay,
since the script of a sweep chooses its experiment by them. No option undoes --hold."""


def join_main_job(environment: MutableMapping[str, str]) -> None:
    """Make the task of a single node's job look like that of the node that it replaces."""
    environment.update(json.loads(environment.get(SINGLE_NODE) or "{}"))


def sbatch_options(
    fields: Mapping[str, str],
    script: str,
    nodes: int,
    seconds_left: float,
    excluded: Collection[str],
) -> list[str]:
    """Return the options that ask for one of the `nodes` with which a job has started."""
    options = [*OVERRIDES, f"--exclude={','.join(sorted(excluded))}"]
    options += (f"{option}={fields[name]}" for name, option in COPIED.items() if name in fields)
    options += _resources(fields, script, nodes)
    if math.isfinite(seconds_left):
        # Slurm shortens the limit of a job that starts late, and removes one that is too late. A
        # node that came only for a gap in the schedule would not be worth its two pauses.
        minutes = int(seconds_left // 60)
        options += f"--time={minutes}", f"--time-min={minutes // 2}"
        options.append(f"--deadline=now+{seconds_left:.0f}")
    return options


def _resources(fields: Mapping[str, str], script: str, nodes: int) -> Iterator[str]:
    """Yield the options for one node's share of a job's tasks, CPUs, GPUs and memory."""

    def script_has(options: str) -> bool:
        return re.search(rf"^#SBATCH.*\s--({options})[=\s]", script, re.M) is not None

    def gpus(field: str, among: int = 1) -> str:
        found = GPUS.findall(fields.get(field, ""))
        shares = ((kind, math.ceil(int(count or 1) / among)) for kind, count in found)
        return ",".join(f"{kind}:{share}".removeprefix(":") for kind, share in shares)

    # Before Slurm 26.05, OverSubscribe=NO meant --exclusive. Since then, most jobs have it.
    sharing = fields.get("Exclusive") or fields.get("OverSubscribe", "").replace("NO", "NODE")
    if sharing in EXCLUSIVE:
        yield EXCLUSIVE[sharing]
    # With a range of nodes, NumTasks is that of the fewest.
    if per_node := re.match(r"[1-9]\d*", fields.get("NtasksPerN:B:S:C", "")):
        yield f"--ntasks={per_node[0]}"
    elif tasks := re.match(r"[1-9]\d*", fields.get("NumTasks", "")):
        yield f"--ntasks={math.ceil(int(tasks[0]) / nodes)}"
    shares = {"--gpus": gpus("TresPerJob", nodes), "--cpus-per-gpu": gpus("CpusPerTres")}
    # sbatch refuses, or adds up, two options that ask for the same thing.
    if not script_has("tres-per-task"):
        cpus = fields.get("CPUs/Task", "1")
        shares["--cpus-per-task"] = "" if cpus in ("1", "N/A") else cpus
        shares["--gpus-per-task"] = gpus("TresPerTask")
    if not script_has("gres|gpus-per-node"):
        shares["--gres"] = re.sub("gres[:/]", "", fields.get("TresPerNode", ""))
    if memory := gpus("MemPerTres"):
        shares["--mem-per-gpu"] = memory
    else:
        shares |= {option: fields.get(name, "") for name, option in MEMORY.items()}
    yield from (f"{option}={share}" for option, share in shares.items() if share)


@dataclass(frozen=True, slots=True)
class Queue:
    """What Slurm lists of a main job and its single nodes."""

    is_running: bool
    """Whether this allocation of the main job runs, and is not ending."""
    is_over: bool
    """Whether it has ended on all its nodes."""
    singles: list[Single]
    leftovers: list[Single]
    """The jobs of its earlier allocations that are still alive."""


class SingleJobs:
    """The single nodes of the allocation that `environment` describes. All methods may block."""

    def __init__(self, environment: Mapping[str, str], run_dir: Path) -> None:
        self._environment = environment
        self._id = slurm.job_id(environment)
        self._number = environment["SLURM_JOB_ID"]
        """What squeue lists as the JobID, also for a task of an array."""
        self._restarts = environment.get("SLURM_RESTART_COUNT", "0")
        self._folder = run_dir / "allocations"
        self._submitting = threading.Lock()
        self._is_closed = False

    @cached_property
    def are_possible(self) -> bool:
        """Whether the batch script allows for them, and another job could reach these GPUs."""
        # `everstep resume` runs such a script in place of the shell.
        if not re.search(rf"{SINGLE_NODE}|\bexec .*everstep resume ", slurm.batch_script(self._id)):
            return False
        is_special = slurm.job_fields(self._environment).keys() & {"SegmentSize", "HetJobId"}
        return not (is_special or re.search("switch/nvidia_imex|topology/block", slurm.config()))

    def output(self, node: int) -> Path:
        """Return the output file of a number's jobs, by which they are recognized in the queue."""
        return self._folder / f"single-{self._number}-{self._restarts}-node{node}.out"

    def queue(self) -> Queue | None:
        """Return the jobs, including those that have just ended, or None if squeue fails."""
        columns = "--Format=JobID:|,State:|,RestartCnt:|,NodeList:|,StdOut:"
        listed = slurm.ask("squeue", "--me", "--all", "--states=all", "--noheader", columns)
        if listed is None:
            return None
        is_running = is_ending = False
        singles = []
        leftovers = []
        for job, state, restarts, host, output in re.findall(
            r"^(\d+)\|(\w+)\|(\d+)\|(.*?)\|(.*)", listed, re.M
        ):
            if job == self._number:
                is_running = state in ACTIVE and restarts == self._restarts
                is_ending = state == "COMPLETING"
            elif name := re.search(rf"/single-{self._number}-(\d+)-node(\d+)\.out\s*$", output):
                single = Single(int(job), int(name[2]), state, host)
                if name[1] == self._restarts:
                    singles.append(single)
                elif single.is_alive:
                    leftovers.append(single)
        return Queue(is_running, not (is_running or is_ending), singles, leftovers)

    def submit(self, node: int, seconds_left: float, bad_hosts: Collection[str]) -> str | None:
        """Submit a job that takes the number `node`. Return its ID, or None if Slurm refuses."""
        answer = self._sbatch(node, seconds_left, bad_hosts)
        return answer and answer.strip().partition(";")[0]

    def would_be_accepted(self, seconds_left: float) -> bool:
        """Return whether Slurm would take such a job now. This submits nothing."""
        return self._sbatch(0, seconds_left, (), "--test-only") is not None or self._is_closed

    def _sbatch(
        self, node: int, seconds_left: float, bad_hosts: Collection[str], *more: str
    ) -> str | None:
        fields = slurm.job_fields(self._environment)
        # sbatch rejects a name that it does not know.
        excluded = {*bad_hosts} & (slurm.node_states() or {}).keys()
        excluded |= {*slurm.hosts_in(fields.get("ExcNodeList", ""))}
        own = self._environment
        # NumNodes falls with each lost node, unlike the job's counts of tasks and GPUs.
        nodes = max(
            int(own["SLURM_STEP_NUM_NODES"]), int(fields.get("NumNodes", "1").split("-")[0])
        )
        script = slurm.batch_script(self._id)
        options = sbatch_options(fields, script, nodes, seconds_left, excluded)
        output = str(self.output(node)).replace("%", "%%")
        options += "--parsable", f"--output={output}", f"--error={output}", *more
        variables = {name: own[name] for name in OF_MAIN_JOB if name in own}
        variables |= dict.fromkeys(("SLURM_NODEID", "SLURM_PROCID"), str(node))
        marked = "env", f"{SINGLE_NODE}={json.dumps(variables)}"
        folder = own.get("SLURM_SUBMIT_DIR", ".")
        command = *marked, "sh", "-c", SUBMIT, "sh", folder, self._id, *options
        with self._submitting:
            if self._is_closed or not fields:
                return None
            # By now, this process has variables that hold only on this node.
            return slurm.ask(*command, environment=psutil.Process().environ())

    def cancel(self, singles: Collection[Single]) -> None:
        """Cancel these jobs."""
        if singles:
            slurm.ask("scancel", *(str(single.job) for single in singles))

    def close(self) -> None:
        """Submit no more, and cancel the pending jobs. The others end with the launch."""
        with self._submitting:
            self._is_closed = True
        if queue := self.queue():
            self.cancel([single for single in queue.singles if single.is_pending])
