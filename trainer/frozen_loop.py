"""The one module through which the product enters the frozen loop, `trainer.own_loop`.

Each function imports what it needs when it is called, so a Megatron job imports none of that loop.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from everstep.elastic.planning.job_shape import JobShape
    from everstep.elastic.protocol.journal.recovery import PlanEntry
    from everstep.trainer.config.run import RunConfig
    from everstep.trainer.config.script import Script
    from everstep.trainer.own_loop.launch.loop import OwnLoop
    from everstep.trainer.own_loop.launch.script_job import Read


def loop() -> type[OwnLoop]:
    """Return the class through which the launcher and the commands use a job."""
    from everstep.trainer.own_loop.launch.loop import OwnLoop

    return OwnLoop


def job_shape(config: RunConfig) -> JobShape:
    """Return the planner's inputs, for which the model is measured. Raises ModelRefused."""
    from everstep.trainer.own_loop.model.job_shape import shape_from_model

    return shape_from_model(config)


def job_of_script(script: Script, nodes: int) -> Read:
    """Read a script in a subprocess, and return its job file. Raises ModelRefused."""
    from everstep.trainer.own_loop.launch.script_job import job_of, read_script

    return job_of(script, nodes, read_script(script))


def script_reader() -> Callable[[bytes], object]:
    """Return the function that reads a JSON-encoded `Script` in this process."""
    # By name, because it loads torch, which the other users of this module must not.
    read: Callable[[bytes], object] = resolve_name(
        "everstep.trainer.own_loop.inspection.script:read"
    )
    return read


def layout_drawings(run_dir: Path, plans: Sequence[PlanEntry]) -> list[tuple[str, str]]:
    """Return a title and an SVG for each layout of shards that a run had with GPUs missing."""
    from everstep.trainer.own_loop.views.run_layouts import drawings

    return drawings(run_dir, plans)
