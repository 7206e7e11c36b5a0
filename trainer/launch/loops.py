"""Chooses the `Loop` of a job, so that the launcher and the commands need not ask which it is."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from everstep.trainer import frozen_loop
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.loop import Loop


def loop_of(config: RunConfig) -> Loop[Any]:
    """Return the training loop that a job runs on."""
    if config.megatron.why_no_hooks:
        from everstep.trainer.launch.megatron.restarts import RestartsLoop

        return RestartsLoop(config)
    return loop_named(config.script.loop)(config)


def importing_ahead(
    loop: str, find_run_dir: Callable[[], Path | None], workers: int
) -> AbstractContextManager[None]:
    """Start the ranks' imports now, if the `with` block will probably run Megatron's loop.

    `loop` may be "auto". `workers` is their number on this machine, or 0 for one on each GPU.
    """
    from everstep.trainer.launch.gpu_count import count_accelerators

    if loop == "everstep" or not (present := count_accelerators()):
        return nullcontext()
    from everstep.trainer.launch.megatron import head_start

    return head_start.importing_ahead(find_run_dir, min(workers or present, present))


def importing_ahead_for_file(
    settings: Mapping[str, Any], run_dir: Path | None
) -> AbstractContextManager[None]:
    """Do what `importing_ahead` does, for the unvalidated settings of a job file."""
    match settings:
        case {"script": {"loop": "megatron"}, "cluster": {"devices_per_node": int(workers)}}:
            return importing_ahead("megatron", lambda: run_dir, workers)
        case {"script": {"loop": "megatron"}}:
            return importing_ahead("megatron", lambda: run_dir, 0)
    return nullcontext()


def loop_named(name: str) -> type[Loop[Any]]:
    """Return the class for a value of script.loop, without importing the other loop."""
    if name == "megatron":
        from everstep.trainer.launch.megatron.loop import MegatronLoop

        return MegatronLoop
    return frozen_loop.loop()
