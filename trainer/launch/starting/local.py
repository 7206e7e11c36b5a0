"""Runs a whole job on this machine, with a live view."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from xxhash import xxh3_64_hexdigest

from everstep.elastic.agent.fork_server import leave_signals_to_parent
from everstep.elastic.checkpoint.owner import FolderTaken, Owner
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.faults.network import Network, NetworkRefused
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.local import RunResult, run_local
from everstep.elastic.launch.requests import discard_stops
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.signals import interrupt_on_signals, outlive_terminal
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.leader.notifier import tell_of_failure
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.output import log_error, say
from everstep.elastic.run_files.ownership import ForeignFile
from everstep.elastic.run_files.run_dir import (
    CODE_FILE,
    RunDirTaken,
    claim,
    held,
    release,
    reopen,
    write_missing,
)
from everstep.elastic.store.job_address import runs_at, trust
from everstep.elastic.store.job_clock import HostClocks
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import EtcdMissing
from everstep.trainer.config.facts import relaunched, with_earlier_correction
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.reading.earlier_facts import settings_that_hold
from everstep.trainer.launch.reading.hidden_runs import leave_pointer
from everstep.trainer.launch.reading.run_dirs import (
    default_run_dir,
    known_save,
    own_run_dir,
    run_dir_or_new,
)
from everstep.trainer.launch.recorded_command import record
from everstep.trainer.launch.resuming.start import StartingPoint
from everstep.trainer.launch.starting.prepare import RunRefused, prepare
from everstep.trainer.script import code_archive
from everstep.trainer.views.job_output import notifier, shown_job

PASSWORD = "EVERSTEP_STORE_PASSWORD"
"""The environment variable in which the launcher passes the store's password to its children."""
REFUSALS = (OtherJob, NetworkRefused, EtcdMissing, StoreRefused, StoreUnavailable)
"""The errors that prevent a run with etcd from starting."""


def run_job(
    config: RunConfig,
    faults: tuple[Fault, ...],
    run_dir: Path | None,
    *,
    new: bool = False,
    follows_save: bool = False,
) -> tuple[RunResult, RunConfig, Path]:
    """Launch a job as often as it asks for, and return its last end, settings and run directory.

    With `follows_save`, the run moves to SAVE/run if the ranks find another --save. Raises
    RunRefused or ConfigError if the job cannot start.
    """
    watch = StartWatch([run_dir or Path()], config.checkpoint.timeout_seconds)
    with _refusing_os_errors():
        run_dir = watch.read(lambda: run_dir and own_run_dir(config, run_dir))
    if follows_save:
        _point_to_save(config)
    with run_dir_or_new(run_dir, config.job) as target:
        with _refusing_os_errors():
            earlier = watch.read(lambda: settings_that_hold(target))
        config = with_earlier_correction(config, earlier)
        ended = _launch(config, faults, target, Existing.REFUSE if new else Existing.RESUME)
    while ended.relaunch is not None:
        say(outcome_line(ended.outcome, ended.reason))
        config = relaunched(config, ended.relaunch)
        if follows_save:
            target = default_run_dir(config) or target
            _point_to_save(config)
        target = own_run_dir(config, target)
        ended = _launch(config, faults, target, Existing.RESUME)
    return ended, config, target


def _point_to_save(config: RunConfig) -> None:
    if save := known_save(config):
        leave_pointer(config.script.called, save)


@contextlib.contextmanager
def _refusing_os_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RunRefused(str(error)) from None


def _launch(
    config: RunConfig, faults: tuple[Fault, ...], run_dir: Path, existing: Existing
) -> RunResult:
    outlive_terminal()
    with contextlib.ExitStack() as holding:
        code = holding.enter_context(contextlib.ExitStack())
        code.callback(code_archive.release)
        watch = StartWatch([run_dir], config.checkpoint.timeout_seconds)
        watch.also_needs(config.checkpoint.location)
        starting = holding.enter_context(contextlib.ExitStack())
        starting.enter_context(watch.watching())
        try:
            # A new directory is created only after all checks have passed.
            is_there = watch.read(run_dir.exists)
            if is_there:
                holding.enter_context(held(run_dir))
                discard_stops(run_dir)
            role = Role.launcher(config, existing)
            config, run, found = watch.read(partial(prepare, config, faults, run_dir, role))
            if found.is_done(config):
                reason = f"all {config.train.steps} iterations were already committed"
                return RunResult("completed", reason, read_summary(run_dir))
            if not is_there:
                watch.outlast(lambda: holding.enter_context(held(run_dir)))
            if run.checkpoint.is_on:
                trust(config.store)
                owner = _owner(run)
                holding.callback(owner.remove)
                watch.outlast(partial(owner.claim, print, runs_at))
                holding.enter_context(owner.renewed())
            had_logs = os.path.lexists(run.logs)
            watch.outlast(partial(_write_inputs, run, config, found))
        except (RunDirTaken, FolderTaken, ForeignFile, OSError) as error:
            raise RunRefused(str(error)) from None
        starting.close()
        result = _run(run, config, found, had_logs=had_logs)
        if result.relaunch is not None:
            # The next launch runs the same code, and does not read it again.
            code.pop_all()
        return result


def _owner(run: RunSpec) -> Owner:
    """Return the identity under which the run claims exclusive use of its checkpoint location.

    A resumed run keeps its owner name, so that it does not wait for its own earlier claim. This is
    safe because a run directory has only one launcher at a time.
    """
    location = run.checkpoint.location
    run_dir = run.run_dir.resolve()
    who = f"job {run.job} in {run_dir} on {socket.gethostname()}"
    is_within = path_of(location).resolve().is_relative_to(run_dir)
    return Owner(location, "run" if is_within else xxh3_64_hexdigest(os.fsencode(who)), who)


def _write_inputs(run: RunSpec, config: RunConfig, found: StartingPoint) -> None:
    run_dir = run.run_dir
    reopen(run_dir) if found.earlier else claim(run_dir)
    record(run_dir)
    try:
        write_missing(run_dir, run.inputs)
        if run.code is not None:
            run.code.save(run_dir)
    except OSError:
        # A run without etcd does not need these files, and writes them once it can.
        if config.store.kind != "memory":
            raise


def _run(run: RunSpec, config: RunConfig, found: StartingPoint, *, had_logs: bool) -> RunResult:
    """Run a job after its run directory has been prepared. Raises RunRefused if it cannot start."""
    run_dir = run.run_dir
    with (
        shown_job(config, run.logs, run.all_nodes) as listener,
        _in_srun_step(config, run, listener),
    ):
        if sentence := found.describe(run_dir):
            listener(LauncherNotice(says=sentence))
        began_at = HostClocks("").wall()
        try:
            if config.store.kind == "memory":
                result = run_local(run, listener)
            else:
                result = _run_on_etcd(run, config, listener)
        except REFUSALS as error:
            release(run_dir, had_logs=had_logs)
            raise RunRefused(str(error)) from None
        except Exception as error:
            result = RunResult("failed", log_error(error, run.logs), {})
        if result.outcome == "failed" and not result.is_told:
            tell_of_failure(run.notify, result.reason, began_at)
        if result.relaunch is not None:
            interrupt_on_signals()
        elif result.outcome in ("saved", "interrupted"):
            # A wrapper may repeat its signal, which must not replace the exit code.
            leave_signals_to_parent()
        return result


def _in_srun_step(
    config: RunConfig, run: RunSpec, listener: Listener
) -> contextlib.AbstractContextManager[None]:
    if "SLURM_STEP_ID" not in os.environ:
        return contextlib.nullcontext()
    # Other jobs do not wait for these imports.
    from everstep.trainer.launch.starting.srun_step import following_step

    return following_step(config, run, notifier(listener), nodes=1, is_first=True)


def _run_on_etcd(run: RunSpec, config: RunConfig, listener: Listener) -> RunResult:
    """Run a job on this machine with etcd, with one process for each controller and agent."""
    # gRPC takes longer to import than everything that a run without etcd needs.
    from everstep.elastic.launch.process_keeper import ProcessSpec
    from everstep.elastic.launch.processes import run_processes

    password = config.store.password
    environment = {PASSWORD: password.get_secret_value()} if password is not None else {}
    if run.code is not None:
        # In a private network, the children have another user namespace and cannot read our memory.
        environment[code_archive.ARCHIVE] = str(run.run_dir.absolute() / CODE_FILE)
    shared = [str(run.run_dir / "config.yaml"), "--run-dir", str(run.run_dir)]
    if password is not None:
        shared += ["--set", f"store.password_env={PASSWORD}"]
    if run.faults:
        # The launcher accepted these faults, perhaps only because the run has a private etcd.
        shared += ["--faults", str(run.run_dir / "faults.yaml"), "--set", "faults.allowed=true"]

    def make_specs(endpoints: tuple[str, ...], network: Network) -> list[ProcessSpec]:
        where = ["--set", f"store.endpoints={json.dumps(endpoints)}"]

        def line(command: str, *arguments: str) -> tuple[str, ...]:
            return (sys.executable, "-m", "everstep", command, *shared, *where, *arguments)

        def agent(node: int) -> ProcessSpec:
            own = ["--node", str(node), "--host", network.address(node)]
            if first := config.metrics.agent_port:
                # Nodes that share a host cannot share a port.
                own += ["--set", f"metrics.agent_port={first + node}"]
            command = (*network.inside(node), *line("agent", *own))
            return ProcessSpec(
                f"agent{node}",
                command,
                # An uncaught exception has the code of DIFFERENT.
                frozenset(ExitCode) - {ExitCode.DIFFERENT, ExitCode.REFUSED},
            )

        # The launcher serves the job's metrics, whichever controller leads.
        silent = ("--set", "metrics.port=0")
        names = [f"controller{number}" for number in range(config.store.controllers)]
        return [
            *(ProcessSpec(name, line("controller", "--name", name, *silent)) for name in names),
            *(agent(node) for node in run.all_nodes),
        ]

    return run_processes(run, config.store, make_specs, environment, listener)
