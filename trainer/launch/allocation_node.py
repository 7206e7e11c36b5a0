"""Runs one node of a Slurm or torchrun allocation, from its checks to its exit code.

Every node checks the job for itself, and reports its problems at the rendezvous, so that the user
gets a single message. Only node 0 prints the job's output. The other nodes write to their logs.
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
    lacks_only_nodes,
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
from everstep.elastic.launch.process_keeper import ProcessRefused
from everstep.elastic.launch.signals import outlive_terminal
from everstep.elastic.linux.addresses import interfaces, own_address, snapshot_hosts
from everstep.elastic.linux.system_calls import as_child
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.messages import PROTOCOL
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.not_started import note_not_started
from everstep.elastic.run_files.output import STDERR, STDOUT, open_log
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.store.etcd_members import EtcdMembers, check_programs, reserved_port
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import PrivateEtcd, find_etcd
from everstep.health.formatting import step_noun
from everstep.health.node_signals import NodeState
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line
from everstep.trainer.launch.job_code import join_allocation
from everstep.trainer.launch.local import PASSWORD
from everstep.trainer.launch.loop import Prepared
from everstep.trainer.launch.loops import loop_of
from everstep.trainer.launch.prepare import all_settings, prepare
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.roles import KUBE_NODE
from everstep.trainer.views.job_output import notifier, shown_job, shown_node

END_FILE = "EVERSTEP_END_FILE"
"""The environment variable with the file that receives the job's exit code, followed by `again` if
the job is to be requeued. srun's own exit code is that of its worst task, and that task may have
failed a week before the job ended."""
FINAL = (ExitCode.COMPLETED, ExitCode.REFUSED, ExitCode.FAILED_ON_RESULT_VALIDATION)
"""The exit codes after which a job is never requeued."""

ReadJob = Callable[[], tuple[RunConfig, tuple[Fault, ...]]]


class _NodeLeft(End, frozen=True):
    """The departure of one node from a job that continues without it."""


def run_node(allocation: Allocation, read_job: ReadJob, run_dir: Path) -> int:
    """Run this node until the job ends or the node leaves it, and return the exit code."""
    outlive_terminal()
    run_dir = run_dir.absolute()
    with (
        os.fdopen(os.dup(STDERR), "w", errors="replace") as output,
        os.fdopen(os.dup(STDOUT), "wb") as stdout,
    ):
        if allocation.node:
            own = run_dir / "logs" / f"agent{allocation.node}.log"
            # srun merges the output of all nodes, so none of them looks silent.
            if not allocation.is_slurm:
                _say(f"Node {allocation.node} logs to {own}. Node 0 prints the job's events.")
            log = open_log(own)
            os.dup2(log, STDOUT)
            os.dup2(log, STDERR)
        try:
            end, tells = _participate(allocation, read_job, run_dir, stdout.fileno())
        except OSError as error:
            says = (
                f"refused: {allocation.node_name} cannot use --run-dir {run_dir} ({error}). Choose "
                "a directory that all nodes can write to."
            )
            end, tells = End(ExitCode.REFUSED, says), not allocation.node
        # Only srun merges the outputs. Elsewhere, users look for the outcome in node 0's.
        if tells or allocation.node or not allocation.is_slurm:
            print(end.says, file=output if tells else sys.stderr)
    if tells and not isinstance(end, _NodeLeft) and (path := os.environ.get(END_FILE)):
        with suppress(OSError):
            Path(path).write_text(f"{end.exit_code:d} {'again' if end.again else ''}\n")
    return end.exit_code


def _participate(
    allocation: Allocation, read_job: ReadJob, run_dir: Path, stdout: int
) -> tuple[End, bool]:
    """Run this node in the job, and return the job's outcome and whether this node must print it.

    `stdout` is the file descriptor of the job's main output, even if this node's own output is
    redirected to a log file.
    """
    is_first = not allocation.node
    _say(
        f"Starting {allocation.name}: {allocation.nodes} nodes check the job, and rendezvous in "
        f"{run_dir}."
    )
    for warning in missing_options(os.environ) if is_first and allocation.is_slurm else ():
        _say(f"WARNING: {warning}")
    folder = current_start(run_dir)
    info, job = _check(allocation, read_job, run_dir)
    if job is not None and job.found.is_done(job.config):
        noun = step_noun(job.config.script.loop)
        says = f"completed: all {job.config.train.steps} {noun}s were already committed."
        return End(ExitCode.COMPLETED, says), is_first
    seconds = (job.config.health if job else HealthConfig()).spawn_timeout_seconds
    seconds = (job and job.config.cluster.start_timeout_seconds) or seconds
    decided = folder.read(NodeMembership)
    call = partial(
        _decide_membership, allocation, job, folder, f"in {run_dir} within {seconds:g} s"
    )
    membership = decided or folder.attend(allocation, info, seconds, call)
    if membership.allocation != allocation.name:
        says = (
            f"refused: {run_dir} is in use by {membership.allocation}. End that job, wait for it "
            "(sbatch --dependency=singleton), or choose another --run-dir."
        )
        return End(ExitCode.REFUSED, says), is_first
    if membership.end is not None:
        # Nodes that see a different directory decide their own membership.
        is_heard = (
            2 * len(membership.node_infos) > allocation.nodes or not membership.node_infos[0].node
        )
        if tells := is_heard and membership.caller == allocation.node:
            note_not_started(run_dir, membership.end.says)
        return membership.end, tells
    if absent := [
        f"node{n}" for n in {*range(allocation.nodes)} - {c.node for c in membership.node_infos}
    ]:
        _say(f"WARNING: The job starts without {', '.join(few(absent))}.")
    own = None if decided else next((c for c in membership.node_infos if c.node == info.node), None)
    if job is None:
        return _NodeLeft(
            ExitCode.UNDRAINED, f"{info.name} does not join the job: {info.problem}"
        ), True
    host = (own or reachable([info, *membership.node_infos])[0]).host
    return _serve(
        _work(allocation, job, folder, membership, host, is_late=own is None), job, stdout
    )


def _serve(work: NodeWork, job: Prepared, stdout: int) -> tuple[End, bool]:
    name, is_first = work.allocation.node_name, not work.allocation.node
    before = _progress_bytes(job)
    try:
        with ExitStack() as showing:
            if is_first:
                say = showing.enter_context(_shown(job))
            else:
                node = work.allocation.node
                showing.enter_context(shown_node(job.config, job.run.logs, node, stdout, _say))
            result = asyncio.run(serve_node(work, say if is_first else _say))
    except (ValueError, OSError, ProcessRefused, StoreRefused, StoreUnavailable) as error:
        if work.is_late or _progress_bytes(job) != before:
            # The job is running, and continues without this node.
            return _NodeLeft(ExitCode.UNDRAINED, f"{name} has left the job: {error}"), True
        result = End(ExitCode.REFUSED, f"refused: On {name}: {error}")
    if (end := work.folder.read(End)) is not None:
        return end, False
    if result is None or (work.is_late and isinstance(result, End)):
        return result or End(ExitCode.UNDRAINED, f"{name} has left the job."), False
    end = _end_of_job(result, job, work, has_trained=_progress_bytes(job) != before)
    tells = is_first
    with suppress(OSError):
        tells = work.folder.decide(end)
    if tells and not is_first and work.allocation.is_slurm:
        end_if_script_is_lost(os.environ, again=end.again)
    return end, tells


def _progress_bytes(job: Prepared) -> int:
    """Return the size of the file that grows while the job trains."""
    name = JOURNAL if job.config.megatron.why_no_hooks else STEPS
    with suppress(OSError):
        return (job.run.run_dir / name).stat().st_size
    return 0


def _check(
    allocation: Allocation, read_job: ReadJob, run_dir: Path
) -> tuple[NodeInfo, Prepared | None]:
    """Check the job on this node, and return its rendezvous info and the prepared job.

    The job is None if the node has a problem.
    """
    node = allocation.node
    info = NodeInfo(node, allocation.node_name, f"{everstep.__version__} (protocol {PROTOCOL})")
    try:
        if allocation.problem:
            raise ValueError(allocation.problem)
        # Reading the job may run the user's script.
        join_allocation(run_dir)
        config, faults = read_job()
        endpoints = config.store.endpoints
        peer = endpoints[0].rpartition(":")[0] if endpoints else allocation.peer
        host = allocation.host or own_address(config.cluster.network, peer)
        # A wrong name is reported here, once for all nodes.
        snapshot_hosts(host, config.cluster.network, config.cluster.snapshot_network)
        may_be_done = read_summary(run_dir).get("outcome") == "completed"
        role = Role(
            range(node, node + 1), host, has_controller=node < SERVERS, reads_run=may_be_done
        )
        job = prepare(config, faults, run_dir, role)
        if not endpoints:
            find_etcd()
            check_programs()
        address = str(socket.getaddrinfo(host, 0)[0][4][0])
        info = msgspec.structs.replace(
            info,
            host=address,
            addresses=tuple(interfaces()),
            ports=(reserved_port(address), reserved_port(address)),
            saved=job.found.newest.step if job.found.newest else -1,
            settings=xxh3_64_hexdigest(job.run.payload.encode()),
        )
    except (ValueError, OSError) as error:
        return msgspec.structs.replace(info, problem=str(error)), None
    return info, job


def _decide_membership(
    allocation: Allocation,
    job: Prepared | None,
    folder: StartFolder,
    where: str,
    node_infos: Sequence[NodeInfo],
) -> NodeMembership:
    """Decide which nodes at the rendezvous form the job, and create etcd's TLS certificate."""
    needed = None
    if job is not None and job.config.cluster.start_timeout_seconds is None:
        needed = -(-job.config.parallel.devices // job.config.cluster.devices_per_node)
    node_infos = without_unfit(node_infos, allocation.nodes, needed) if job else node_infos
    absent = sorted({*range(allocation.nodes)} - {info.node for info in node_infos})
    known = dict(enumerate(step_nodes(os.environ) if absent and allocation.is_slurm else ()))
    node_infos = reachable(node_infos)
    end = verdict(node_infos, [known.get(n, NodeState(f"node{n}")) for n in absent], needed, where)
    if end is not None and not allocation.is_slurm and lacks_only_nodes(node_infos, len(absent)):
        # Kubernetes fails a refused job for good, although it can replace these nodes.
        end = End(NODES_LOST, end.says)
    membership = NodeMembership(allocation.name, allocation.node, node_infos, end)
    if end is None and job is not None and not job.config.store.endpoints:
        _members(folder, membership).make_certificate()
    return membership


def _members(folder: StartFolder, membership: NodeMembership) -> EtcdMembers:
    places = {info.node: (info.host, info.ports[0], info.ports[1]) for info in membership.members}
    # Each node that proposes a membership creates a certificate. Only the winner's is used.
    name = xxh3_64_hexdigest(f"{membership.allocation} {membership.caller}".encode())
    return EtcdMembers(places, folder.path / f"etcd-{name}.pem")


def _work(
    allocation: Allocation,
    job: Prepared,
    folder: StartFolder,
    membership: NodeMembership,
    host: str,
    *,
    is_late: bool,
) -> NodeWork:
    node, run, members = allocation.node, job.run, _members(folder, membership)
    is_private = not job.config.store.endpoints
    store = members.access() if is_private else job.config.store
    is_server = any(info.node == node for info in membership.servers)
    etcd = None
    if is_private and node in members.places and not is_late:
        etcd = PrivateEtcd(run.logs / f"etcd{node}.log", among=(members, node))
    return NodeWork(
        run=run,
        allocation=allocation,
        folder=folder,
        membership=membership,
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
    """Write a controller's job file to `path`, and return the controller's command line."""
    if store.password is not None:
        os.environ[PASSWORD] = store.password.get_secret_value()
        store = store.model_copy(update={"password_env": PASSWORD})
    config = loop_of(job.config).config_for_children(job.run).model_copy(update={"store": store})
    path.write_text(yaml.safe_dump(all_settings(config)))
    words = ["controller", str(path), "--run-dir", str(job.run.run_dir)]
    if job.run.faults:
        (faults := path.with_suffix(".faults.yaml")).write_text(dump_faults(job.run.faults))
        words += ["--faults", str(faults)]
    return as_child(sys.executable, "-m", "everstep", *words, ignores_stop_signals=True)


def _end_of_job(result: JobOver | End, job: Prepared, work: NodeWork, *, has_trained: bool) -> End:
    """Return the job's exit code and last message, and whether Slurm is to requeue the job.

    A job is requeued only if this allocation saved progress or lost nodes. Otherwise the next
    allocation would end in the same way.
    """
    if isinstance(result, End):
        code, says, by_user = result.exit_code, result.says, False
    else:
        stop, by_user = result.stop, result.by_user
        code, says = ExitCode.of(stop.outcome), outcome_line(stop.outcome, stop.reason)
    if not work.allocation.is_slurm:
        # torchrun and Kubernetes restart every process that fails.
        return End(ExitCode.COMPLETED if by_user else code, says)
    if code in FINAL or by_user:
        return End(code, says)
    before = max(info.saved for info in work.membership.node_infos)
    has_progressed = loop_of(job.config).may_have_saved_after(before, job.run.run_dir, code)
    # Slurm takes minutes to notice that a node is lost.
    lost_servers = code == NODES_LOST and has_trained
    if (
        has_progressed
        or lost_servers
        or any(state.is_unreachable for state in step_nodes(os.environ))
    ):
        return End(code, says, again=True)
    return End(code, f"{says} The job saved no new step, so it is not requeued.")


@contextmanager
def _shown(job: Prepared) -> Iterator[Callable[[str], None]]:
    """Show the job's progress in a `with` block. Yield a function that prints an extra line."""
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
        try:
            yield notifier(config, listener, _say)
        finally:
            over.set()
            following.join(5.0)


def _say(sentence: str) -> None:
    print(sentence, flush=True)
