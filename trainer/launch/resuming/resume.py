"""Finds the state from which a job with hooks starts: reads the `Case`, and lets `table` decide."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import MappingProxyType

from everstep.elastic.checkpoint.last_load import newest_non_persistent
from everstep.elastic.checkpoint.retries import is_transient, retried
from everstep.elastic.launch.code import changed_files
from everstep.elastic.run_files.earlier_run import EarlierRun, read_earlier
from everstep.elastic.run_files.run_dir import RunDirTaken, check_free
from everstep.trainer.config.megatron import LoadConfig
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.resuming.case import Case, edited
from everstep.trainer.launch.resuming.evidence import read_case
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.resuming.kept_settings import with_operating
from everstep.trainer.launch.resuming.kept_updates import with_updates
from everstep.trainer.launch.resuming.start import (
    NothingSaved,
    NotResumable,
    StartingPoint,
    Unreadable,
)
from everstep.trainer.launch.resuming.table import decide


def look_at_save(
    config: RunConfig,
    run_dir: Path,
    *,
    new: bool | None,
    seconds: float,
    code: Mapping[str, str] = MappingProxyType({}),
    is_checked: bool = True,
    is_requeue: bool = False,
    is_relaunch: bool = False,
) -> StartingPoint:
    """Find the iteration and the checkpoint from which the job starts. Raises NotResumable.

    With `new=True`, it is an error if `run_dir` already contains a run. The processes of a
    multi-node job pass `new=None`, because their job may already be running. I/O errors are
    retried for `seconds`. `code` has the digests of the job's files. Unless the job `is_checked`,
    another run's directories are refused. `is_requeue` says that Slurm has requeued the job,
    and `is_relaunch` that its nodes have met again.
    """
    earlier = None if new is None else earlier_run(run_dir, new, seconds)

    def look() -> StartingPoint:
        run = read_earlier(run_dir) if new is None else earlier
        save = config.checkpoint.location if config.checkpoint.is_on else ""
        history = History(run_dir if run is not None else None, save)
        case = read_case(config, run_dir, run, history, code)
        job = os.environ.get("SLURM_JOB_ID", "") if is_requeue else ""
        last = case.run.last
        has_loaded = is_relaunch and bool(last and last.generation > history.earlier_generation)
        case = replace(case, is_checked=is_checked, requeued_job=job, has_loaded=has_loaded)
        found = with_operating(decide(case), config, history, run_dir, is_relaunch)
        return _completed(found, case, config, history, code)

    def may_pass(error: OSError) -> bool:
        # A controller must not give up on a job that is training while its mount is away.
        return is_transient(error) or (new is None and isinstance(error, NothingSaved))

    try:
        return retried(look, "Looking for the checkpoint to start from", seconds, may_pass)
    except NothingSaved as error:
        raise Unreadable(str(error)) from None
    except OSError as error:
        remedy = ". Start the job again when the storage works." if is_transient(error) else ""
        raise Unreadable(
            f"The run or its checkpoints in --save or --load cannot be read: {error}{remedy}"
        ) from None


def earlier_run(run_dir: Path, new: bool | None, seconds: float) -> EarlierRun | None:
    """Return the run in a launcher's directory, if there is one. Raises NotResumable.

    If `new` is true, the directory must not have a run. If it is None, the job may be running.
    I/O errors are retried for `seconds`.
    """
    earlier: EarlierRun | None = None
    try:
        earlier = retried(partial(read_earlier, run_dir), f"Reading {run_dir}", seconds)
        if new or (earlier is None and new is not None):
            check_free(run_dir)
    except RunDirTaken as error:
        if earlier is None:
            raise NotResumable(str(error)) from None
        raise NotResumable(f"--new: {error} To resume that run, remove --new.") from None
    except OSError as error:
        raise NotResumable(
            f"--run-dir {run_dir} cannot be read ({error.strerror}). Start the job again when "
            "the storage works, or choose another directory."
        ) from None
    return earlier


def _completed(
    found: StartingPoint, case: Case, config: RunConfig, history: History, code: Mapping[str, str]
) -> StartingPoint:
    """Add what the run keeps besides its state. Raises NotResumable."""
    earlier = found.earlier
    load = config.megatron.load
    before = earlier.code if earlier else {}
    is_edited = before and code and (edited(before, code) or before.keys().isdisjoint(code))
    # A checkpoint may be from a launch with another run directory.
    has_trained = earlier and (earlier.committed_steps or earlier.may_have_trained)
    protection = found.operating.get("megatron.protection", config.megatron.protection)
    found = replace(
        found,
        notes=(*found.notes, *(_unused_non_persistent(found, load) if case.run.is_own else ())),
        changed_code=tuple(changed_files(before, code)) if is_edited else (),
        wrong_layouts=() if protection == "trusted" else history.wrong_layouts(),
        could_not_save=history.could_not_save,
        is_alone_in_save=case.run.last is not None and not load.renumbers,
        is_new_run=not (has_trained or found.iteration or found.saved),
    )
    if found.is_new_experiment:
        return found
    keeps_optimizer = found.source == found.save and "--no-load-optim" not in case.command.flags
    loads_schedule = found.resumes or (found.is_ordered and keeps_optimizer)
    found = replace(found, skips=history.skips)
    return with_updates(found, config, history, loads_schedule=loads_schedule)


def _unused_non_persistent(found: StartingPoint, load: LoadConfig) -> Iterator[str]:
    """Yield a note about a newer non-persistent checkpoint that need not be the run's."""
    if load.own_non_persistent(found.save) is None:
        with suppress(OSError):
            if (newest := newest_non_persistent(found.save, load.non_persistent)) > found.iteration:
                yield (
                    f"The run does not resume from iteration {newest} in {load.non_persistent}, "
                    f"which may be another run's. If it is this run's, give --load {found.save} "
                    "without --finetune."
                )
