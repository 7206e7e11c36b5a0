"""Runs a job that has been checked on this machine, with a live view."""

from __future__ import annotations

import contextlib
import os

from everstep.elastic.agent.fork_server import leave_signals_to_parent
from everstep.elastic.config.cluster import ParallelConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.network import NetworkRefused
from everstep.elastic.launch.local import RunResult, run_local
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.signals import interrupt_on_signals
from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.leader.notifier import tell_of_failure
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.run_files.output import log_error
from everstep.elastic.store.job_clock import HostClocks
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import EtcdMissing
from everstep.trainer.launch.starting.children import run_on_etcd
from everstep.trainer.views.job_output import notifier, shown_job

REFUSALS = (OtherJob, NetworkRefused, EtcdMissing, StoreRefused, StoreUnavailable)
"""The errors that prevent a run with etcd from starting."""


def run_live(
    run: RunSpec,
    store: StoreConfig,
    parallel: ParallelConfig,
    sinfo_seconds: float | None,
    first_words: str | None,
) -> RunResult:
    """Run a job whose run directory is ready. Raises one of the `REFUSALS` if it cannot start."""
    with contextlib.ExitStack() as showing:
        listener = showing.enter_context(shown_job(run, parallel, run.all_nodes))
        if "SLURM_STEP_ID" in os.environ:
            # Other jobs do not wait for these imports.
            from everstep.trainer.launch.starting.srun_step import following_step

            step = following_step(run, sinfo_seconds, notifier(listener), nodes=1, is_first=True)
            showing.enter_context(step)
        if first_words:
            listener(LauncherNotice(says=first_words))
        began_at = HostClocks("").wall()
        try:
            if store.kind == "memory":
                result = run_local(run, listener)
            else:
                result = run_on_etcd(run, store, listener)
        except REFUSALS:
            raise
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
