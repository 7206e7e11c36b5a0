"""One launch of a whole job on this machine: checks it, takes its folders, and runs it."""

from __future__ import annotations

import contextlib
import os
import socket
from functools import partial
from pathlib import Path

from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.owner import FolderTaken, Owner
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.local import RunResult
from everstep.elastic.launch.requests import discard_stops
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.signals import outlive_terminal
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.ownership import ForeignFile
from everstep.elastic.run_files.run_dir import (
    RunDirTaken,
    claim,
    held,
    release,
    reopen,
    write_missing,
)
from everstep.elastic.store.job_address import runs_at, trust
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.recorded_command import record
from everstep.trainer.launch.starting.live_run import REFUSALS, run_live
from everstep.trainer.launch.starting.prepare import RunRefused, prepare
from everstep.trainer.script import code_archive


def launch(
    config: RunConfig, faults: tuple[Fault, ...], run_dir: Path, existing: Existing
) -> RunResult:
    """Check a job, and run it until it ends or asks for another launch. Raises RunRefused."""
    role = Role.launcher(config, existing)
    store = config.store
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
            _, run, found = watch.read(partial(prepare, config, faults, run_dir, role))
            if found.is_done(config):
                reason = f"all {run.shape.steps} iterations were already committed"
                return RunResult("completed", reason, read_summary(run_dir))
            if not is_there:
                watch.outlast(lambda: holding.enter_context(held(run_dir)))
            if run.checkpoint.is_on:
                trust(store)
                owner = _owner(run)
                holding.callback(owner.remove)
                watch.outlast(partial(owner.claim, print, runs_at))
                holding.enter_context(owner.renewed())
            had_logs = os.path.lexists(run.logs)
            watch.outlast(partial(_write_inputs, run, store, is_resumed=bool(found.earlier)))
        except (RunDirTaken, FolderTaken, ForeignFile, OSError) as error:
            raise RunRefused(str(error)) from None
        starting.close()
        first_words = found.describe(run.run_dir)
        try:
            result = run_live(run, store, config.parallel, config.slurm.sinfo_seconds, first_words)
        except REFUSALS as error:
            release(run.run_dir, had_logs=had_logs)
            raise RunRefused(str(error)) from None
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


def _write_inputs(run: RunSpec, store: StoreConfig, *, is_resumed: bool) -> None:
    run_dir = run.run_dir
    reopen(run_dir) if is_resumed else claim(run_dir)
    record(run_dir)
    try:
        write_missing(run_dir, run.inputs)
        if run.code is not None:
            run.code.save(run_dir)
    except OSError:
        # A run without etcd does not need these files, and writes them once it can.
        if store.kind != "memory":
            raise
