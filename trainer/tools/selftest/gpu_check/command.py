"""`everstep gpu-check`: runs the checks, and reports them however they end."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from everstep.elastic.run_files.ownership import GPU_CHECK, ForeignFile, check_output
from everstep.trainer.launch import gpu_count
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.tools.emulator.environment import emulated_gpus
from everstep.trainer.tools.emulator.install import install
from everstep.trainer.tools.selftest.commands import RunError, exit_on_signals, progress
from everstep.trainer.tools.selftest.gpu_check import launchers, remedies
from everstep.trainer.tools.selftest.gpu_check.results import Results
from everstep.trainer.tools.selftest.gpu_check.session import CheckRefused, is_emulated
from everstep.trainer.tools.selftest.offspring import no_offspring

LIMIT_SECONDS = 1490.0
EMULATED_LIMIT_SECONDS = 3600.0
EMULATED_GPUS = 4
RUNS = Path("runs")
NO_GPU = "torch finds no NVIDIA GPU on this machine. Add --cpu to use emulated GPUs."


def check_gpus(
    only: Sequence[str], output: Path, seconds: float | None, *, emulates: bool
) -> ExitCode:
    """Run the checks, and print and write their results. Raises CheckRefused or CannotEmulate."""
    exit_on_signals()
    _check_writable(output)
    with ExitStack() as emulator:
        if emulates and not is_emulated():
            emulator.enter_context(emulated_gpus(EMULATED_GPUS))
            install()
        if gpu_count.count_accelerators() == 0:
            raise CheckRefused(NO_GPU)
        if seconds is None:
            seconds = EMULATED_LIMIT_SECONDS if is_emulated() else LIMIT_SECONDS
        results = Results(_new_folder(), output)
        try:
            with results.checking("setup"):
                _run(only, results, time.monotonic() + seconds)
            with results.checking("emulator"):
                emulator.close()  # This raises what the emulator has found, such as races.
        except CheckRefused:
            results.folder.rmdir()
            raise
        except (KeyboardInterrupt, SystemExit):
            results.report()
            raise
    results.report()
    return ExitCode.COMPLETED if results.holds else ExitCode.DIFFERENT


def _run(only: Sequence[str], results: Results, deadline: float) -> None:
    progress("Importing torch and Megatron.")
    # These must follow the emulator's installation, and a broken import belongs in the results.
    from everstep.trainer.tools.selftest.gpu_check.catalog import MAIN_PATH, select
    from everstep.trainer.tools.selftest.gpu_check.machine import look
    from everstep.trainer.tools.selftest.gpu_check.side_by_side import run_checks

    checks = select(only)
    folder = results.folder
    progress(f"Runs and logs are in {folder}.")
    if not launchers.has_megatron_training():
        progress(f"Most checks need {launchers.NEEDED}, and are skipped. {remedies.MEGATRON}")
    with no_offspring():
        machine = look(folder / "setup")
        if not machine.cards:
            raise RunError("torch cannot use this machine's GPUs. Check the driver's version.")
        results.machine = machine
        results.expected = list(checks)
        for name in run_checks(checks, machine, results, deadline):
            progress(f"The check {name!r} {results.verdict_on([name])}.")
            if name in MAIN_PATH and (verdict := results.verdict_on(MAIN_PATH)):
                progress(f"The main path {verdict}. Ctrl-C now would keep the results so far.")


def _check_writable(output: Path) -> None:
    try:
        check_output(output, GPU_CHECK)
    except ForeignFile as error:
        raise CheckRefused(str(error)) from None
    except OSError as error:
        raise CheckRefused(
            f"{output} cannot be written: {error.strerror}. Choose another --output."
        ) from None


def _new_folder() -> Path:
    try:
        RUNS.mkdir(exist_ok=True)
        return Path(tempfile.mkdtemp(prefix="gpu-check-", dir=RUNS)).absolute()
    except OSError as error:
        raise CheckRefused(
            f"{RUNS.absolute()} cannot be written: {error.strerror}. Change to another directory."
        ) from None
