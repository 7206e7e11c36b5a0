"""Skips the steps that a plan leaves out, by adding them to Megatron's --iterations-to-skip.

Such an iteration consumes its samples, and does nothing else: no update, no step of the learning
rate schedule, no log line, no evaluation and no save.
"""

from __future__ import annotations

import inspect
import linecache
import re
from argparse import Namespace
from collections.abc import Iterable
from importlib import import_module
from typing import Any, Final

from everstep.ntp.layout.ranges import Range
from everstep.trainer.hooks import copies, library
from everstep.trainer.hooks.given_flags import given_flags
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.wrapping import Call

_OWN_BATCHES: Final = dict.fromkeys(
    (
        "sequence_packing_scheduler",
        "dynamic_context_parallel",
        "hybrid_context_parallel",
        "perform_rl_step",
    ),
    "forms its batches in a way that --iterations-to-skip does not follow",
)
_SKIPS: Final = re.compile(r" in [\w.]+\.iterations_to_skip\b")
_COUNTS_FROM_ZERO: Final = re.compile(rf"(iteration|step)( not)?{_SKIPS.pattern}")
_MOVES_START: Final = re.compile(
    rf"({_SKIPS.pattern}|if _should_skip_and_handle_iteration)(.*\n){{1,12}} +start_iteration = "
)


def counts_from() -> int:
    """Return the number that --iterations-to-skip gives the first iteration.

    It is 0 up to Megatron 0.16, and then 1. A fork's version does not tell, but its source does.
    """
    return 0 if _COUNTS_FROM_ZERO.search(_loop_source()) else 1


def why_no_skips(args: Namespace) -> str:
    """Return the reason why the job cannot skip iterations, or "" if it can."""
    source = _loop_source()
    if not _SKIPS.search(source) or Name.parse("dummy_train_step").missing():
        return "this Megatron's training loop lacks --iterations-to-skip"
    # Up to 0.14, the all-gather is turned on after the first iteration, unless that is skipped.
    if args.overlap_param_gather and not _MOVES_START.search(source):
        return (
            "this Megatron breaks --overlap-param-gather if it skips the first iteration after a "
            "load"
        )
    return next(given_flags(vars(args), _OWN_BATCHES), "")


def _loop_source() -> str:
    if copies.running and (train := copies.find_train()):
        return "".join(linecache.getlines(train.__code__.co_filename))
    try:
        return inspect.getsource(import_module(library.current().LOOP))
    except OSError:
        return ""


class Skips:
    """The hooks that skip the steps in `left_out`, besides those in the script's own flag."""

    def __init__(self, left_out: Iterable[Range]) -> None:
        self._steps = {step for part in left_out for step in range(part.start, part.stop)}

    def train(self, call: Call) -> Any:
        if why := why_no_skips(library.current().arguments()):
            raise RuntimeError(f"The job cannot skip iterations, because {why}.")
        first = counts_from()
        for settings in library.current().training_settings():
            own = getattr(settings, "iterations_to_skip", None) or ()
            settings.iterations_to_skip = sorted({*own, *(step + first for step in self._steps)})
        return call()

    def train_step(self, call: Call) -> Any:
        if (step := library.current().iteration(call)) in self._steps:
            raise RuntimeError(
                f"Iteration {step + 1} must be skipped, but the script's training loop runs it. "
                "Handle --iterations-to-skip in that loop as Megatron's train does."
            )
        return call()

    def discard_batch(self, call: Call) -> None:
        """Replace `dummy_train_step`, which expects one iterator of GPT batches on every stage.

        It thus fails with virtual stages, on middle stages without data, and for other models.
        """
        from megatron.core.rerun_state_machine import get_rerun_state_machine
        from megatron.training import training

        given = call.arguments["data_iterator"]
        of_chunks = given if isinstance(given, list) else [given]
        iterators = [iterator for iterator in of_chunks if iterator is not None]
        while get_rerun_state_machine().should_run_forward_backward(given):
            for iterator in iterators * training.get_num_microbatches():
                next(iterator)
