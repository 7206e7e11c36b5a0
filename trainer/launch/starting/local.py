"""Launches a job that has been read on this machine, and again whenever its ranks correct it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.local import RunResult
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.run_files.output import say
from everstep.trainer.config.derived_settings import relaunched, with_earlier_correction
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import outcome_line
from everstep.trainer.launch.process_role import Existing
from everstep.trainer.launch.reading.earlier_corrections import settings_that_hold
from everstep.trainer.launch.reading.first_save import run_dir_for
from everstep.trainer.launch.reading.run_dirs import own_run_dir, run_dir_or_new
from everstep.trainer.launch.starting.prepare import RunRefused
from everstep.trainer.launch.starting.this_host import launch
from everstep.trainer.script.plain_load import known_save


def run_job(
    config: RunConfig,
    faults: tuple[Fault, ...],
    run_dir: Path | None,
    *,
    new: bool = False,
    follow_save: Callable[[str], None] | None = None,
) -> tuple[RunResult, RunConfig, Path]:
    """Launch a job as often as it asks for, and return its last end, settings and run directory.

    With `follow_save`, the run moves to SAVE/run if the ranks find another --save, and that
    function is told. Raises RunRefused or ConfigError if the job cannot start.
    """
    existing = Existing.REFUSE if new else Existing.RESUME
    is_first = True
    while True:
        watch = StartWatch([run_dir or Path()], config.checkpoint.timeout_seconds)
        with _refusing_os_errors():
            own = watch.read(partial(own_run_dir, config, run_dir)) if run_dir else None
        with run_dir_or_new(own, config.job) as target:
            if is_first:
                with _refusing_os_errors():
                    earlier = watch.read(partial(settings_that_hold, target))
                config = with_earlier_correction(config, earlier)
            ended = launch(config, faults, target, existing)
        if ended.relaunch is None:
            return ended, config, target
        say(outcome_line(ended.outcome, ended.reason))
        config = relaunched(config, ended.relaunch)
        run_dir = target
        if follow_save and (save := known_save(config)):
            follow_save(save)
            run_dir = run_dir_for(save)
        existing = Existing.RESUME
        is_first = False


@contextlib.contextmanager
def _refusing_os_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RunRefused(str(error)) from None
