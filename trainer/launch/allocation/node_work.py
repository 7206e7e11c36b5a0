"""Runs a node's part in one launch: its agent, and perhaps a controller and a member of etcd."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import yaml

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.launch_info import LaunchInfo, standing_requests
from everstep.elastic.allocation.node import JobOver, NodeWork, serve_node
from everstep.elastic.allocation.node_membership import (
    NODES_LOST,
    End,
)
from everstep.elastic.allocation.slurm_job import SlurmJob
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.faults_file import dump_faults
from everstep.elastic.launch.process_keeper import ProcessRefused
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.linux.file_systems import raising_only_outages
from everstep.elastic.linux.system_calls import as_child
from everstep.elastic.planning.choice import choose_on_nodes
from everstep.elastic.planning.shape.job_shape import LaunchedNodes
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import PrivateEtcd
from everstep.trainer.launch.allocation.meeting import (
    Meeting,
    etcd_members,
    job_file,
)
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line
from everstep.trainer.launch.recorded_command import record
from everstep.trainer.launch.starting.children import PASSWORD
from everstep.trainer.launch.starting.prepare import Prepared, all_settings
from everstep.trainer.launch.starting.roles import KUBE_NODE
from everstep.trainer.launch.starting.srun_step import following_step
from everstep.trainer.views.job_output import notifier, shown_job, shown_node


class NodeLeft(End, frozen=True):
    """The departure of one node from a job that continues without it."""


def work_of(
    meeting: Meeting, allocation: Allocation, slurm: SlurmJob | None, was_signaled: threading.Event
) -> NodeWork:
    """Write the files that a launch needs, and return this node's part in it. Raises OSError."""
    job = meeting.job
    assert job is not None
    node = allocation.node
    run = job.run
    folder = meeting.folder
    membership = meeting.membership
    members = etcd_members(folder, membership)
    is_private = not job.config.store.endpoints
    store = members.access() if is_private else job.config.store
    etcd = None
    if is_private and node in members.places and not meeting.is_late:
        etcd = PrivateEtcd(run.logs / f"etcd{node}.log", among=(members, node))
    controller: tuple[str, ...] = ()
    if any(info.node == node for info in membership.servers):
        controller = _controller(job, store, job_file(folder, node))
    if run.code and run.code.archive and node == membership.caller and not meeting.is_late:
        # A node that joins would otherwise find the code of an earlier launch.
        with raising_only_outages():
            run.code.save(run.run_dir)
    if node == membership.caller and not meeting.is_late:
        record(run.run_dir, allocation.nodes, run.cluster.devices_per_node)
    launched = None
    if controller:
        are_final = run.may_save and slurm is not None and slurm.can_requeue
        are_final &= not (slurm and slurm.replaces_nodes(job.config.slurm))
        launched = LaunchedNodes(len(membership.node_infos), membership.may_be_fewer, are_final)
    bad_hosts = slurm.record().bad_hosts if slurm and controller else ()
    continues = meeting.reason and node == membership.caller
    journal = read_brief_journal(run.run_dir).entries if continues else []
    # This file grows while the job trains.
    progress = run.run_dir / (JOURNAL if job.config.megatron.why_no_hooks else STEPS)
    progress_bytes = size_of(progress)
    return NodeWork(
        run=run,
        allocation=allocation,
        folder=folder,
        membership=membership,
        host=meeting.host,
        store=store,
        slurm=job.config.slurm,
        controller=controller,
        is_private=is_private,
        is_late=meeting.is_late,
        etcd=etcd,
        kube_node=os.environ.get(KUBE_NODE, ""),
        launch_info=LaunchInfo(str(folder.path), launched, tuple(bad_hosts), meeting.reason),
        standing_requests=standing_requests(journal),
        slurm_job=slurm,
        forecast=partial(_throughput_on, job),
        may_meet_again=run.may_save,
        has_trained=lambda: size_of(progress) != progress_bytes,
        was_signaled=was_signaled,
    )


def serve(work: NodeWork, job: Prepared, stdout: int, watch: StartWatch) -> tuple[End, bool]:
    """Do the `work`. Return the launch's end, and whether this node must report it."""
    name = work.allocation.node_name
    is_first = not work.allocation.node
    try:
        with ExitStack() as showing:
            if is_first:
                if not work.is_late and (sentence := job.found.describe(job.run.run_dir)):
                    say(sentence)
                notify = showing.enter_context(_shown(job))
            else:
                node = work.allocation.node
                showing.enter_context(shown_node(job.run.logs, node, stdout, say))
                notify = say
            if work.controller and not work.allocation.is_slurm:
                nodes = work.allocation.nodes
                step = following_step(
                    job.run, work.slurm.sinfo_seconds, notify, nodes=nodes, is_first=is_first
                )
                showing.enter_context(step)
            result = asyncio.run(serve_node(work, notify))
    except (ValueError, OSError, ProcessRefused, StoreRefused, StoreUnavailable) as error:
        if work.is_late or work.launch_info.reason or work.has_trained():
            # The job is running, and continues without this node.
            return NodeLeft(ExitCode.UNDRAINED, f"{name} has left the job: {error}"), True
        result = End(ExitCode.REFUSED, f"refused: On {name}: {error}", is_final=True)
        has_run = any(info.saved >= 0 for info in work.membership.node_infos)
        if watch.outage_in(error):
            result = End(NODES_LOST, f"failed: On {name}: {error}")
        elif has_run and isinstance(error, OSError | StoreUnavailable):
            # The job is known to be valid, so this may be a full disk or a port of this node.
            result = End(NODES_LOST, f"failed: On {name}: {error}")
            if work.slurm_job is not None:
                work.slurm_job.note_broken({name})
    if (end := work.folder.read(End)) is not None:
        return end, False
    if result is None or (work.is_late and isinstance(result, End)):
        return result or NodeLeft(ExitCode.UNDRAINED, f"{name} has left the job."), False
    end = result if isinstance(result, End) else _end_of_job(result, work.allocation)
    if work.allocation.is_single:
        return end, False
    tells = is_first
    with suppress(OSError):
        tells = work.folder.decide(end)
    return work.folder.read(End) or end, tells


def _end_of_job(over: JobOver, allocation: Allocation) -> End:
    code = ExitCode.of(over.stop.outcome)
    if over.by_user and not allocation.is_slurm:
        # torchrun and Kubernetes restart every process that fails.
        code = ExitCode.COMPLETED
    says = outcome_line(over.stop.outcome, over.stop.reason)
    return End(
        code, says, meets_again=over.meets_again, is_final=over.by_user, relaunch=over.stop.relaunch
    )


def _throughput_on(job: Prepared, nodes: int) -> float:
    forecast = choose_on_nodes(job.run.shape, nodes, job.run.cluster.devices_per_node)
    return 0.0 if isinstance(forecast, NoPlan) else forecast.throughput


def size_of(path: Path) -> int:
    """Return the bytes in a file, or 0 if it cannot be read."""
    with suppress(OSError):
        return path.stat().st_size
    return 0


def _controller(job: Prepared, store: StoreConfig, path: Path) -> tuple[str, ...]:
    """Write a controller's job file to `path`, and return the controller's command line."""
    if store.password is not None:
        os.environ[PASSWORD] = store.password.get_secret_value()
        store = store.model_copy(update={"password_env": PASSWORD})
    config = job.config.model_copy(update={"store": store})
    _write_if_changed(path, yaml.safe_dump(all_settings(config)))
    words = ["controller", str(path), "--run-dir", str(job.run.run_dir)]
    if job.run.faults:
        faults = path.with_suffix(".faults.yaml")
        _write_if_changed(faults, dump_faults(job.run.faults))
        words += ["--faults", str(faults)]
    return as_child(sys.executable, "-m", "everstep", *words, ignores_stop_signals=True)


def _write_if_changed(path: Path, text: str) -> None:
    # A node that returns to its job then needs no quota.
    if not path.exists() or path.read_bytes() != text.encode():
        # The script's command may have secrets.
        path.with_name(f"{path.name}.partial").touch(0o600)
        replace_file(path, text.encode())


@contextmanager
def _shown(job: Prepared) -> Iterator[Callable[[str], None]]:
    """Show the job's progress in a `with` block. Yield a function that prints an extra line."""
    run_dir = job.run.run_dir
    over = threading.Event()
    with shown_job(job.run, job.config.parallel, (0,)) as listener:
        tail = RunTail(run_dir, listener)

        def follow() -> None:
            while not over.wait(0.5):
                tail.deliver_if_changed()
            tail.deliver()

        (following := threading.Thread(target=follow, name="console", daemon=True)).start()
        try:
            yield notifier(listener)
        finally:
            over.set()
            following.join(5.0)
