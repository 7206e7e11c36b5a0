"""`everstep demo`: trains a Megatron script under torchrun, and under everstep through failures."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.tools.emulator.build import CannotEmulate
from everstep.trainer.tools.emulator.environment import EmulatorReported, emulated_gpus
from everstep.trainer.tools.emulator.sharing import shared_gpus
from everstep.trainer.tools.selftest.commands import RunError
from everstep.trainer.tools.selftest.demo import jobs
from everstep.trainer.tools.selftest.demo.comparison import Comparison
from everstep.trainer.tools.selftest.demo.machine import GPUS, Machine
from everstep.trainer.tools.selftest.demo.table import table
from everstep.trainer.tools.selftest.requirements import missing_packages
from everstep.trainer.views.console import console


class CannotShow(Exception):
    """This machine cannot run the demo's script. The message has the remedies."""


def run_demo(runs: Path) -> ExitCode:
    """Run the demo, and print its result. Raises CannotShow or RunRefused before any job starts."""
    try:
        with _gpus():
            comparison = jobs.run_and_compare(runs)
    except (RunError, EmulatorReported) as error:
        print(f"The demo failed: {error}", file=sys.stderr)
        return ExitCode.FAILED
    except KeyboardInterrupt:
        print("\nThe demo was interrupted, and has stopped its processes.", file=sys.stderr)
        return ExitCode.INTERRUPTED
    _print_result(comparison, runs)
    return ExitCode.DIFFERENT if comparison.problems else ExitCode.COMPLETED


def _gpus() -> AbstractContextManager[object]:
    """Say which GPUs the demo uses, and return a context in which its jobs have them."""
    jobs.say("Looking for GPUs.")
    machine = Machine.here()
    if missing := missing_packages(jobs.OLDEST_MEGATRON) + machine.missing:
        lines = (f"- {each.what}.\n  {each.remedy}" for each in missing)
        raise CannotShow("\n".join(["The demo needs:", *lines]))
    if machine.gpus >= GPUS:
        jobs.say(f"The demo runs on {GPUS} of this machine's {machine.gpus} GPUs.")
        return nullcontext()
    if machine.gpus:
        real = "one GPU" if machine.gpus == 1 else f"{machine.gpus} GPUs"
        jobs.say(f"The demo's {GPUS} ranks share this machine's {real}, so its times mean nothing.")
        return shared_gpus(GPUS, machine.gpus)
    jobs.say(f"torch finds no GPU, so the demo runs on {GPUS} emulated GPUs.")
    try:
        return emulated_gpus(GPUS)
    except CannotEmulate as error:
        raise CannotShow(str(error)) from None


def _print_result(comparison: Comparison, runs: Path) -> None:
    console().print("", table(comparison.stretches), "")
    for problem in comparison.problems:
        print(f"The demo failed: {problem}", file=sys.stderr)
    if not comparison.problems:
        print("everstep matched torchrun in every iteration, without loading a checkpoint.")
        print("A lower TP degree adds the same numbers in another order, which rounds differently.")
    print(f"The script and Megatron's logs are in {runs / jobs.FILES}. For charts, run:")
    run_dir, reference = (jobs.quoted(runs / name) for name in (jobs.RUN, jobs.REFERENCE))
    print(f"everstep report {run_dir} --compare {reference}")
