"""Queries to Slurm about an allocation and its nodes, and requests to drain or requeue.

Slurm's commands may fail, or be missing as in a container. Training does not depend on them.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Collection, Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from pathlib import PurePath

import psutil

from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.devices import DeviceState
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.drains import SlurmNode, Spares
from everstep.elastic.allocation.host_shell import host_shell
from everstep.elastic.allocation.removals import JobStatus
from everstep.elastic.allocation.requeues import Partition
from everstep.elastic.config.manual import MANUAL
from everstep.elastic.config.slurm import SlurmConfig
from everstep.elastic.controller.takeover import read_snapshot
from everstep.elastic.launch.kube_nodes import drain_requests
from everstep.elastic.launch.stored_job import is_leader, read_agents
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.keys import decode, encode, job_prefix, key_of
from everstep.elastic.protocol.messages import DrainRequested, DrainSource
from everstep.elastic.store.messages import read_messages
from everstep.elastic.store.port import Store
from everstep.health.node_signals import NodeState

SRUN_OPTIONS = ("--no-kill", "--kill-on-bad-exit=0", "--wait=0")
"""The srun options that keep the other tasks running when one task exits or its node is lost."""
SRUN_VARIABLES = {"SLURM_PTY_PORT": "0", "SLURM_OOM_KILL_STEP": "0"}
"""The environment variables that keep srun from killing the whole step.

Despite --no-kill, srun kills the step when its connection to one node is reset, unless
SLURM_PTY_PORT is set (step_launch.c, Slurm 22.05 to 26.05). Without --pty, the port is not used.
SLURM_OOM_KILL_STEP overrides TaskPluginParam=OOMKillStep. Unlike --oom-kill-step=0, it is also
accepted by Slurm before 24.11."""
SINGLE_NODE = "EVERSTEP_SINGLE_NODE"
"""The environment variable that marks the job of a single node, and has the main job's variables.
Only a batch script that names it is submitted again, since it must end after its srun there."""
REPORTED = "everstep: "
"""The prefix of the drain reason that a job sets in Slurm. The job keeps using the node's other
GPUs."""
COMMANDS = ("scontrol", "scancel", "sinfo", "squeue")
COMMAND_SECONDS = 20.0
STEP_LOOK_SECONDS = 3.0
SHELLS = ("sh", "bash", "dash", "ksh", "zsh", "csh", "tcsh", "busybox")
BUSY = ("allocated", "mixed", "completing", "planned")
"""The states of a healthy node that is not idle."""

_log = logging.getLogger(__name__)


def job_id(environment: Mapping[str, str]) -> str:
    """Return what names this job, and no other, in Slurm's commands.

    The number of an array's last task names all tasks. The array's variables alone prove nothing,
    because a job inherits them from a task that has submitted it.
    """
    number = environment["SLURM_JOB_ID"]
    is_last_task = number == environment.get("SLURM_ARRAY_JOB_ID")
    return f"{number}_{environment['SLURM_ARRAY_TASK_ID']}" if is_last_task else number


def slurm_allocation(environment: Mapping[str, str]) -> Allocation | None:
    """Return this srun task's allocation, or None unless it is the first task on its node.

    Raises ValueError if srun did not start this process.
    """
    if "SLURM_STEP_NUM_NODES" not in environment:
        raise ValueError(
            "--slurm: This process was not started by srun. Put srun before the command, or let "
            "`everstep slurm` write the batch script."
        )
    if environment["SLURM_LOCALID"] != "0":
        return None
    step = f"{environment['SLURM_JOB_ID']}.{environment['SLURM_STEP_ID']}"
    return Allocation(
        name=f"Slurm job {step} (start {environment.get('SLURM_RESTART_COUNT', 0)})",
        nodes=int(environment["SLURM_STEP_NUM_NODES"]),
        node=int(environment["SLURM_NODEID"]),
        node_name=environment["SLURMD_NODENAME"],
        devices=int(environment.get("SLURM_GPUS_ON_NODE", 0)) or None,
        peer=environment["SLURM_LAUNCH_NODE_IPADDR"],
        is_slurm=True,
        is_single=bool(environment.get(SINGLE_NODE)),
    )


def forget_pty_port(environment: MutableMapping[str, str]) -> None:
    """Hide the SLURM_PTY_PORT that was set for srun from the workers and the user's code.

    Programs take the variable as a sign of an interactive job, and a nested srun would ignore I/O
    errors.
    """
    if environment.get("SLURM_PTY_PORT") == SRUN_VARIABLES["SLURM_PTY_PORT"]:
        del environment["SLURM_PTY_PORT"]


def step_nodes(environment: Mapping[str, str]) -> list[NodeState]:
    """Return this job step's nodes in order, or an empty list if Slurm does not respond."""
    names = hosts_in(environment["SLURM_STEP_NODELIST"])
    states = node_states() or {}
    return [states.get(name, NodeState(name)) for name in names]


def node_states() -> dict[str, SlurmNode] | None:
    """Return the state of every Slurm node by name, or None if sinfo fails."""
    if (listed := ask("sinfo", "--all", "--Node", "--noheader", "--format=%N|%T|%E")) is None:
        return None
    states = {}
    for name, state, why in re.findall(r"^([^|\n]+)\|([^|\n]+)\|(.*)", listed, re.M):
        is_drained = state.startswith(("drain", "fail")) and not why.startswith(REPORTED)
        is_lost = state.startswith("down") or state.endswith("*")
        states[name] = SlurmNode(
            name, why if is_drained else "", is_lost, is_failing=state.startswith("fail")
        )
    return states


def missing_commands() -> Iterator[str]:
    """Yield a warning if Slurm's commands are not installed, as in a container."""
    missing = [command for command in COMMANDS if shutil.which(command) is None]
    if missing and host_shell() is None:
        yield (
            f"PATH lacks Slurm's {', '.join(missing)}. The job may not get nodes back, notice "
            "drains, or requeue after losing its first node. See "
            f"{MANUAL}/slurm.md#containers."
        )


def missing_options(environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each missing option that the job needs to survive failures.

    Slurm does not report these options, so this function searches the batch script and srun's
    command line. It must run on the node that runs srun.
    """
    if "SLURM_TASK_PID" in environment and (shell := _shell_above(environment["SLURM_TASK_PID"])):
        yield (
            f"A shell ({shell}) runs between srun and everstep. It would die of a preemption or "
            "any other signal, and Slurm would then kill the job before it has saved. Start "
            "everstep with `exec`, and without a pipe."
        )
    if environment.get("SLURM_OOM_KILL_STEP") == "1":
        yield (
            "One worker that runs out of host memory will end the job. Pass --oom-kill-step=0 to "
            "srun."
        )
    if environment.get("SLURM_STEP_NUM_NODES") == "1":
        # The other options are about surviving the loss of a node.
        return
    job = job_id(environment)
    script = batch_script(job)
    if script and not re.search(r"^#SBATCH.*\s(--no-kill|-k)(\s|$)", script, re.M):
        yield (
            "The batch script lacks #SBATCH --no-kill. Unless you passed that option to sbatch, a "
            "lost node ends the job."
        )
    step = ask("scontrol", "show", "step", f"{job}.{environment['SLURM_STEP_ID']}") or ""
    for pid in re.findall(r"SrunHost:Pid=\S+:(\d+)", step):
        with suppress(psutil.Error):
            srun = psutil.Process(int(pid))
            if srun.name() != "srun":
                continue
            words = {*srun.cmdline()}
            if not ({"--no-kill", "-k"} & words or "SLURM_NO_KILL" in environment):
                yield f"A lost node will end the job. Pass {' '.join(SRUN_OPTIONS)} to srun."
            if "--pty" not in words and "SLURM_PTY_PORT" not in srun.environ():
                yield (
                    "A reset of one of srun's connections will end the job. Put SLURM_PTY_PORT=0 "
                    "before srun."
                )


def batch_script(job: str) -> str:
    """Return a job's batch script, or "" if it has none or Slurm does not answer."""
    return ask("scontrol", "write", "batch_script", job, "-") or ""


def _shell_above(task: str) -> str:
    """Return the name of a shell among this process's ancestors in srun's `task`, or ""."""
    with suppress(psutil.Error):
        own = psutil.Process()
        for process in (own, *own.parents()):
            # A script has its own name, so this looks at the interpreter.
            program = PurePath(process.exe()).name
            if program in SHELLS:
                return program
            if str(process.pid) == task or program == "slurmstepd":
                break
    return ""


def end_time(job: str) -> float | None:
    """Return the Unix time of a job's limit, which may be infinite, or None if squeue fails.

    The time left that squeue shows is counted from a limit in whole minutes, so it is wrong by up
    to 90 s once somebody has set the job's EndTime.
    """
    options = "--noheader", "--format=%e", f"--jobs={job}"
    answer = (ask("squeue", *options) or "").strip()
    if answer.isdecimal():
        return float(answer)
    return math.inf if answer == "NONE" else None


def read_partition(job: str, own: Collection[str]) -> Partition | None:
    """Return what a requeue can expect, or None if Slurm does not answer.

    `own` are the nodes that the job was given. Only nodes like them count.
    """
    fields = _fields(ask("scontrol", "show", "job", job))
    options = "--all", "--Node", "--noheader", "--format=%N|%T|%G|%f|%R"
    rows = [line.split("|") for line in (ask("sinfo", *options) or "").splitlines()]
    rows = [row for row in rows if row[4:] == [fields.get("Partition")]]
    if not rows:
        return None
    constraints = set(re.findall(r"[\w.-]+", fields.get("Features", "")))
    # The text in parentheses names the sockets of a node's GPUs.
    kinds = {
        name: (re.sub(r"\(S:.*?\)", "", gres), frozenset(constraints & {*features.split(",")}))
        for name, _, gres, features, _ in rows
    }
    own_kinds = {kinds.get(name) for name in own}
    # A tilde marks a cloud node that Slurm powers up on demand.
    states = {name: state.rstrip("~+") for name, state, *_ in rows if kinds[name] in own_kinds}
    free = "idle"
    if "Reservation" in fields:
        shown = _fields(ask("scontrol", "show", "reservation", fields["Reservation"]))
        states = {name: states[name] for name in hosts_in(shown.get("Nodes", "")) if name in states}
        free = "reserved"
    return Partition(
        up=frozenset(name for name, state in states.items() if state in (free, *BUSY)),
        idle=frozenset(name for name, state in states.items() if state == free),
        held=frozenset(hosts_in(fields.get("NodeList", ""))),
        excluded=frozenset(hosts_in(fields.get("ExcNodeList", ""))),
        required=frozenset(hosts_in(fields.get("ReqNodeList", ""))),
    )


def forbids_requeue(job: str) -> bool:
    """Return whether Slurm says that it would not requeue a job."""
    fields = _fields(ask("scontrol", "show", "job", job))
    return "0" in (fields.get("Requeue"), fields.get("BatchFlag"))


def is_running(job: str) -> bool:
    """Return whether Slurm says that a job runs, and so was neither cancelled nor requeued."""
    return _fields(ask("scontrol", "show", "job", job)).get("JobState") == "RUNNING"


def requeue(job: str, changes: Sequence[str] = ()) -> bool:
    """Requeue a job, which sends SIGTERM to its processes. Return whether Slurm agreed."""
    has_agreed = ask("scontrol", "requeue", job) is not None
    # One at a time, so that a change that the site refuses costs no other.
    for change in changes if has_agreed else ():
        ask("scontrol", "update", f"JobId={job}", change)
    return has_agreed


def config() -> str:
    """Return the cluster's configuration, or "" if Slurm does not answer."""
    return ask("scontrol", "show", "config") or ""


def node_timeout() -> float:
    """Return the seconds after which Slurm gives up on a silent node."""
    found = re.search(r"SlurmdTimeout\s*= (\d+)", config())
    return float(found[1]) if found else 300.0


def hosts_in(hostlist: str) -> list[str]:
    """Return the names in a list such as ``gpu[01-03]``, or none if scontrol fails."""
    return (ask("scontrol", "show", "hostnames", hostlist) or "").split() if hostlist else []


def _fields(shown: str | None) -> dict[str, str]:
    # The user's own words take the rest of their line.
    pattern = r"(JobName|Comment|Command|SubmitLine|WorkDir|Std\w+)=(.*)|(\S+?)=(\S*)"
    pairs = (found[:2] if found[0] else found[2:] for found in re.findall(pattern, shown or ""))
    return {name: value.strip() for name, value in pairs if value != "(null)"}


def job_fields(environment: Mapping[str, str]) -> dict[str, str]:
    """Return what scontrol shows of this process's job, which is nothing if it fails."""
    # The ID of a heterogeneous job also shows its other parts.
    shown = ask("scontrol", "show", "job", job_id(environment)) or ""
    records = map(_fields, shown.split("\n\n"))
    return next((it for it in records if it.get("JobId") == environment["SLURM_JOB_ID"]), {})


def job_status(environment: Mapping[str, str]) -> JobStatus | None:
    """Return the status of this process's job, or None if Slurm does not answer."""
    fields = job_fields(environment)
    if not fields:
        return None
    # A step may span several parts of a heterogeneous job.
    nodes = "" if "HetJobId" in fields else fields.get("NodeList", "")
    return JobStatus(
        state=fields.get("JobState", ""),
        reason=fields.get("Reason", ""),
        is_requeued=int(fields.get("Restarts", 0)) > int(environment.get("SLURM_RESTART_COUNT", 0)),
        nodes=frozenset(hosts_in(nodes)),
        script_node="" if fields.get("BatchFlag") == "0" else fields.get("BatchHost", ""),
        excluded=fields.get("ExcNodeList", ""),
    )


def end_if_script_is_lost(
    environment: Mapping[str, str], *, again: bool, changes: Sequence[str] = ()
) -> None:
    """Requeue the job with these `changes` for `scontrol update`, or cancel it, if no script will.

    With --no-kill, Slurm keeps a job allocated until its time limit even after the node with the
    batch script is lost. Only a pending job can be changed, so the caller must ignore SIGTERM.
    """
    job = job_id(environment)
    has_srun = _reaches_srun(environment)
    status = job_status(environment)
    if status is None or not status.script_node:
        return
    if again and status.has_failed_with_script_node:
        requeue(job, [status.without_script_node])
    is_orphaned = status.is_running and not (has_srun and status.has_script_node)
    if is_orphaned and not (again and requeue(job, changes)):
        ask("scancel", job)


def is_abandoned(environment: Mapping[str, str]) -> bool:
    """Return whether the job still runs, but has lost its batch script and all its tasks.

    If it has only lost the script, this waits until its tasks have ended it, or are gone too.
    """
    step = f".{environment['SLURM_STEP_ID']}"
    deadline = time.monotonic() + 2 * node_timeout()
    while (status := job_status(environment)) and status.is_running and not status.has_script_node:
        steps = ask("squeue", "--steps", "--all", "-h", "--format=%i", "-j", job_id(environment))
        if steps is not None and not any(each.endswith(step) for each in steps.split()):
            return True
        if time.monotonic() > deadline:
            break
        time.sleep(STEP_LOOK_SECONDS)
    return False


def _reaches_srun(environment: Mapping[str, str]) -> bool:
    address = environment["SLURM_SRUN_COMM_HOST"], int(environment["SLURM_SRUN_COMM_PORT"])
    with suppress(OSError):
        socket.create_connection(address, 10.0).close()
        return True
    return False


async def follow_drains(
    store: Store,
    job: str,
    controller: str,
    names: Mapping[int, str],
    workers: int,
    settings: SlurmConfig,
) -> None:
    """Watch Slurm for draining nodes, and move the job off them where appropriate.

    The job leaves a draining node if the node is faulty or if spares can replace it, and uses the
    node again once that reason is gone. This function acts only while `controller` is the leader.
    `workers` is the number of workers in the job at its full size.
    """
    spares = Spares(workers)
    while settings.sinfo_seconds:
        await asyncio.sleep(settings.sinfo_seconds)
        if not await is_leader(store, job, controller):
            continue
        if (states := await in_thread(node_states)) is None:
            continue
        # A single node may have taken the number of a host that is now drained for repair.
        names = {**names, **{agent.node: agent.host for agent in await read_agents(store, job)}}
        drains = f"{job_prefix(job)}requests/drain/"
        asked = {it.node: it for it in await read_messages(store, job, drains, DrainRequested)}
        known = {node: states[name] for node, name in names.items() if name in states}
        draining = {node for node, state in known.items() if state.reason}
        leaving = {node for node in draining if known[node].is_faulty(settings.fault_words)}
        leaving |= {node for node in asked if asked[node].belongs_to_another(DrainSource.SLURM)}
        if draining - leaving:
            leaving |= await _replaceable(store, job, spares, draining - leaving, leaving, asked)
        to_leave = {names[node]: known[node] for node in draining & leaving}
        for request in drain_requests(names, to_leave, asked, manager=DrainSource.SLURM):
            await store.put(key_of(job, request), encode(request))


async def _replaceable(
    store: Store,
    job: str,
    spares: Spares,
    draining: set[int],
    leaving: set[int],
    asked: Mapping[int, DrainRequested],
) -> set[int]:
    """Return the `draining` nodes whose work can move to spare GPUs.

    Spares on the `leaving` nodes do not count.
    """
    found = (await store.get_prefix(job_prefix(job))).values
    messages = (decode(job, key, value) for key, value in found.items())
    now = read_snapshot([message for message in messages if message is not None])
    if not now.plans or now.announced is not None:
        # Until the next plan exists, it is unknown which workers are spares.
        return {node for node in draining if node in asked and asked[node].reason}
    usable = {
        worker
        for agent in now.nodes
        if agent.node not in leaving and not agent.draining
        for worker in agent.ready
        if worker.device not in agent.degraded
    }
    working = [assignment.member for assignment in now.plans[max(now.plans)].placement]
    return spares.can_replace(draining, usable, working)


async def report_broken(agent: Agent, name: str, seconds: float) -> None:
    """Ask Slurm to drain the node `name` as soon as one of its GPUs has failed.

    Injected faults are not reported, because that would take a healthy node from the cluster.
    """
    broken: list[str] = []
    while not broken:
        await asyncio.sleep(seconds)
        stats = agent.stats()
        broken = [
            f"device {device.index} {kind}"
            for device, kind in stats.failures
            if stats.devices[device] is DeviceState.FAILED and not stats.fault_has_fired
        ]
    update = f"NodeName={name}", "State=DRAIN", f"Reason={REPORTED}{', '.join(broken)}"
    await in_thread(ask, "scontrol", "update", *update)


def ask(*command: str, environment: Mapping[str, str] = os.environ) -> str | None:
    """Return a command's output, or None if it fails. A host's shell has its own `environment`."""
    shell = host_shell()
    if shell is None and shutil.which(command[0]) is None:
        return None
    try:
        if shell is not None:
            return shell.run(("env", "SLURM_TIME_FORMAT=%s", *command), COMMAND_SECONDS)
        return subprocess.run(
            command,
            capture_output=True,
            errors="replace",
            check=True,
            timeout=COMMAND_SECONDS,
            env={**environment, "SLURM_TIME_FORMAT": "%s"},
        ).stdout
    except (OSError, subprocess.SubprocessError) as error:
        problem = getattr(error, "stderr", None) or error
        _log.warning("The command `%s` failed: %s", " ".join(command), problem)
        return None
