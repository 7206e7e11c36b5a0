"""One node of an allocation, from the command line to its exit code.

Every node checks the job for itself, and brings what is wrong to the roll call, so that the user
gets one message. Only node 0 shows the job; the others write to their logs.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import msgspec
import yaml
from xxhash import xxh3_64_hexdigest

import everstep
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.node import JobOver, NodeWork, serve_node
from everstep.elastic.allocation.node_membership import (
    NODES_LOST,
    SERVERS,
    End,
    NodeInfo,
    NodeMembership,
    reachable,
    verdict,
    without_unfit,
)
from everstep.elastic.allocation.node_rendezvous import StartFolder, current_start
from everstep.elastic.allocation.slurm import end_if_script_is_lost, missing_options, step_nodes
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.faults_file import dump_faults
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.addresses import interfaces, own_address
from everstep.elastic.launch.process_keeper import ProcessRefused
from everstep.elastic.launch.signals import outlive_terminal
from everstep.elastic.linux.system_calls import as_child
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.protocol.messages import PROTOCOL
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.output import STDERR, STDOUT, open_log
from everstep.elastic.run_files.run_dir import STEPS
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.store.etcd_members import EtcdMembers, check_programs, reserved_port
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import PrivateEtcd, find_etcd
from everstep.health.node_signals import NodeState
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.job_code import join_allocation
from everstep.trainer.launch.local import PASSWORD
from everstep.trainer.launch.new_stage import as_asked
from everstep.trainer.launch.prepare import Prepared, Role, all_settings, newest_saved, prepare
from everstep.trainer.launch.roles import KUBE_NODE
from everstep.trainer.views.job_output import shown_job, shown_node

END_FILE = "EVERSTEP_END_FILE"
"""Environment variable with a file that gets the job's exit code, and `again` if it is to be queued
again: the exit code of srun is that of its worst task, such as one that was lost a week ago."""
FINAL = (ExitCode.COMPLETED, ExitCode.REFUSED, ExitCode.FAILED_ON_RESULT_VALIDATION)

ReadJob = Callable[[], tuple[RunConfig, tuple[Fault, ...]]]


class _NodeLeft(End, frozen=True):
    """The end of one node's part in a job that continues without it."""


def run_node(allocation: Allocation, read_job: ReadJob, run_dir: Path) -> int:
    """Serve this node until the job ends there; returns the exit code."""
    outlive_terminal()
    run_dir = run_dir.absolute()
    with (
        os.fdopen(os.dup(STDERR), "w", errors="replace") as output,
        os.fdopen(os.dup(STDOUT), "wb") as stdout,
    ):
        if allocation.node:
            log = open_log(run_dir / "logs" / f"agent{allocation.node}.log")
            os.dup2(log, STDOUT)
            os.dup2(log, STDERR)
        try:
            end, tells = _take_part(allocation, read_job, run_dir, stdout.fileno())
        except OSError as error:
            says = f"refused: {allocation.node_name} cannot use --run-dir {run_dir}: {error}"
            end, tells = End(ExitCode.REFUSED, says), not allocation.node
        if tells or allocation.node:
            print(end.says, file=output if tells else sys.stderr)
    if tells and not isinstance(end, _NodeLeft) and (path := os.environ.get(END_FILE)):
        with suppress(OSError):
            Path(path).write_text(f"{end.exit_code:d} {'again' if end.again else ''}\n")
    return end.exit_code


def _take_part(
    allocation: Allocation, read_job: ReadJob, run_dir: Path, stdout: int
) -> tuple[End, bool]:
    """How it ended for this node, and whether this one is to tell the user. `stdout` is the job's
    output, also where the node's own goes to its log."""
    is_first = not allocation.node
    _say(f"{allocation.name}: {allocation.nodes} nodes check the job, and meet in {run_dir}")
    for warning in missing_options(os.environ) if is_first and allocation.is_slurm else ():
        _say(f"WARNING: {warning}")
    folder = current_start(run_dir)
    card, job = _check(allocation, read_job, run_dir)
    if job is not None and job.found.is_done(job.config):
        says = f"completed: all {job.config.train.steps} steps were committed before"
        return End(ExitCode.COMPLETED, says), is_first
    seconds = (job.config.health if job else HealthConfig()).spawn_timeout_seconds
    seconds = (job and job.config.cluster.start_timeout_seconds) or seconds
    was_called = folder.read(NodeMembership)
    call = partial(_call, allocation, job, folder, f"in {run_dir} within {seconds:g} s")
    roll = was_called or folder.attend(allocation, card, seconds, call)
    if roll.allocation != allocation.name:
        says = (
            f"refused: {roll.allocation} runs in {run_dir}; end it, wait for it (sbatch "
            "--dependency=singleton), or choose another --run-dir"
        )
        return End(ExitCode.REFUSED, says), is_first
    if roll.end is not None:
        # Nodes that see another directory have a roll of their own.
        is_heard = 2 * len(roll.cards) > allocation.nodes or not roll.cards[0].node
        return roll.end, is_heard and roll.caller == allocation.node
    if absent := [f"node{n}" for n in {*range(allocation.nodes)} - {c.node for c in roll.cards}]:
        _say(f"WARNING: the job begins without {', '.join(few(absent))}")
    own = None if was_called else next((c for c in roll.cards if c.node == card.node), None)
    if job is None:
        return _NodeLeft(ExitCode.UNDRAINED, f"{card.name} takes no part: {card.problem}"), True
    host = (own or reachable([card, *roll.cards])[0]).host
    return _serve(_work(allocation, job, folder, roll, host, is_late=own is None), job, stdout)


def _serve(work: NodeWork, job: Prepared, stdout: int) -> tuple[End, bool]:
    name, is_first = work.allocation.node_name, not work.allocation.node
    before = _steps_bytes(job)
    try:
        with ExitStack() as showing:
            if is_first:
                say = showing.enter_context(_shown(job))
            else:
                node = work.allocation.node
                showing.enter_context(shown_node(job.config, job.run.logs, node, stdout, _say))
            result = asyncio.run(serve_node(work, say if is_first else _say))
    except (ValueError, OSError, ProcessRefused, StoreRefused, StoreUnavailable) as error:
        if work.is_late or _steps_bytes(job) != before:
            # The job runs, and goes on without this node.
            return _NodeLeft(ExitCode.UNDRAINED, f"{name} has left the job: {error}"), True
        result = End(ExitCode.REFUSED, f"refused: on {name}: {error}")
    if (end := work.folder.read(End)) is not None:
        return end, False
    if result is None or (work.is_late and isinstance(result, End)):
        return result or End(ExitCode.UNDRAINED, f"{name} has left the job"), False
    end = _judged(result, job, work, has_trained=_steps_bytes(job) != before)
    tells = is_first
    with suppress(OSError):
        tells = work.folder.decide(end)
    if tells and not is_first and work.allocation.is_slurm:
        end_if_script_is_lost(os.environ, again=end.again)
    return end, tells


def _steps_bytes(job: Prepared) -> int:
    with suppress(OSError):
        return (job.run.run_dir / STEPS).stat().st_size
    return 0


def _check(
    allocation: Allocation, read_job: ReadJob, run_dir: Path
) -> tuple[NodeInfo, Prepared | None]:
    """This node's card, and the job unless it has a problem."""
    node = allocation.node
    card = NodeInfo(node, allocation.node_name, f"{everstep.__version__} (protocol {PROTOCOL})")
    try:
        if allocation.problem:
            raise ValueError(allocation.problem)
        # Reading the job may run the user's script.
        join_allocation(run_dir)
        config, faults = read_job()
        endpoints = config.store.endpoints
        peer = endpoints[0].rpartition(":")[0] if endpoints else allocation.peer
        host = allocation.host or own_address(config.cluster.network, peer)
        may_be_done = read_summary(run_dir).get("outcome") == "completed"
        role = Role(
            range(node, node + 1), host, has_controller=node < SERVERS, reads_run=may_be_done
        )
        job = prepare(config, faults, run_dir, role)
        if not endpoints:
            find_etcd()
            check_programs()
        address = str(socket.getaddrinfo(host, 0)[0][4][0])
        card = msgspec.structs.replace(
            card,
            host=address,
            addresses=tuple(interfaces()),
            ports=(reserved_port(address), reserved_port(address)),
            saved=job.found.newest.step if job.found.newest else -1,
            settings=xxh3_64_hexdigest(job.run.payload.encode()),
        )
    except (ValueError, OSError) as error:
        return msgspec.structs.replace(card, problem=str(error)), None
    return card, job


def _call(
    allocation: Allocation,
    job: Prepared | None,
    folder: StartFolder,
    where: str,
    cards: Sequence[NodeInfo],
) -> NodeMembership:
    """The roll of these cards, and the certificate of its etcd."""
    needed = None
    if job is not None and job.config.cluster.start_timeout_seconds is None:
        needed = -(-job.config.parallel.devices // job.config.cluster.devices_per_node)
    cards = without_unfit(cards, allocation.nodes, needed) if job else cards
    absent = sorted({*range(allocation.nodes)} - {card.node for card in cards})
    known = dict(enumerate(step_nodes(os.environ) if absent and allocation.is_slurm else ()))
    cards = reachable(cards)
    end = verdict(cards, [known.get(n, NodeState(f"node{n}")) for n in absent], needed, where)
    roll = NodeMembership(allocation.name, allocation.node, cards, end)
    if end is None and job is not None and not job.config.store.endpoints:
        _members(folder, roll).make_certificate()
    return roll


def _members(folder: StartFolder, roll: NodeMembership) -> EtcdMembers:
    places = {card.node: (card.host, card.ports[0], card.ports[1]) for card in roll.members}
    # Whoever calls a roll makes one, and only that of the first is used.
    name = xxh3_64_hexdigest(f"{roll.allocation} {roll.caller}".encode())
    return EtcdMembers(places, folder.path / f"etcd-{name}.pem")


def _work(
    allocation: Allocation,
    job: Prepared,
    folder: StartFolder,
    roll: NodeMembership,
    host: str,
    *,
    is_late: bool,
) -> NodeWork:
    node, run, members = allocation.node, job.run, _members(folder, roll)
    is_private = not job.config.store.endpoints
    store = members.access() if is_private else job.config.store
    is_server = any(card.node == node for card in roll.servers)
    etcd = None
    if is_private and node in members.places and not is_late:
        etcd = PrivateEtcd(run.logs / f"etcd{node}.log", among=(members, node))
    return NodeWork(
        run=run,
        allocation=allocation,
        folder=folder,
        roll=roll,
        host=host,
        store=store,
        slurm=job.config.slurm,
        controller=_controller(job, store, folder.path / f"job{node}.yaml") if is_server else (),
        is_private=is_private,
        is_late=is_late,
        etcd=etcd,
        kube_node=os.environ.get(KUBE_NODE, ""),
    )


def _controller(job: Prepared, store: StoreConfig, path: Path) -> tuple[str, ...]:
    """The command of a controller, whose configuration is written to `path`."""
    if store.password is not None:
        os.environ[PASSWORD] = store.password.get_secret_value()
        store = store.model_copy(update={"password_env": PASSWORD})
    config = as_asked(job.config, job.run.settings).model_copy(update={"store": store})
    path.write_text(yaml.safe_dump(all_settings(config)))
    words = ["controller", str(path), "--run-dir", str(job.run.run_dir)]
    if job.run.faults:
        (faults := path.with_suffix(".faults.yaml")).write_text(dump_faults(job.run.faults))
        words += ["--faults", str(faults)]
    return as_child(sys.executable, "-m", "everstep", *words, is_deaf=True)


def _judged(result: JobOver | End, job: Prepared, work: NodeWork, *, has_trained: bool) -> End:
    """The end of the job. It is to go on only if this allocation brought it further or lost nodes:
    nothing else would be different next time."""
    if isinstance(result, End):
        code, says, by_user = result.exit_code, result.says, False
    else:
        stop, by_user = result.stop, result.by_user
        code, says = ExitCode.of(stop.outcome), f"{stop.outcome}: {stop.reason}"
    if not work.allocation.is_slurm:
        # torchrun and Kubernetes start again whatever fails.
        return End(ExitCode.COMPLETED if by_user else code, says)
    if code in FINAL or by_user:
        return End(code, says)
    now = newest_saved(job.config, job.run.run_dir)
    is_further = now is not None and now.step > max(card.saved for card in work.roll.cards)
    # Slurm takes minutes to notice.
    lost_servers = code == NODES_LOST and has_trained
    if is_further or lost_servers or any(each.is_unreachable for each in step_nodes(os.environ)):
        return End(code, says, again=True)
    return End(code, f"{says}; it has saved no new step, and is not to be queued again")


@contextmanager
def _shown(job: Prepared) -> Iterator[Callable[[str], None]]:
    """Show what the files of the run record, within the block. Yields what says more."""
    config, run_dir, over = job.config, job.run.run_dir, threading.Event()
    if sentence := job.found.describe(run_dir):
        _say(sentence)
    with shown_job(config, config.job, job.run.logs, (0,)) as listener:
        tail = RunTail(run_dir, listener)

        def follow() -> None:
            while not over.wait(0.5):
                tail.deliver()
            tail.deliver()

        (following := threading.Thread(target=follow, daemon=True)).start()

        def say(sentence: str) -> None:
            # The ranks' lines may fill the output's pipe, and the agent must not wait for that.
            listener(LauncherNotice(says=sentence))

        try:
            yield say if config.on_megatron_loop else _say
        finally:
            over.set()
            following.join(5.0)


def _say(sentence: str) -> None:
    print(sentence, flush=True)
