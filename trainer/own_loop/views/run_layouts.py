"""The drawings of a run's shard layouts in `everstep report`."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from everstep.elastic.planning.named_positions import failed_coordinates
from everstep.elastic.protocol.journal.recovery import (
    PlanEntry,
)
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.own_loop.model.job_shape import element_bytes
from everstep.trainer.own_loop.planning.forecast import Forecast, forecast
from everstep.trainer.own_loop.views.plan_svg import draw

MAX_DRAWINGS = 20
"""The most drawings of shard layouts, one for each set of TP ranks without a GPU. The latest sets
are drawn."""


def drawings(run_dir: Path, plans: Sequence[PlanEntry]) -> list[tuple[str, str]]:
    """Draw the run's shard layouts while GPUs were missing, as `everstep plan` does.

    Each layout is computed again from the run's configuration. It is not drawn if its TP degrees
    differ from the journal's.
    """
    try:
        config = load(run_dir / "config.yaml", ())
        shape = job_shape(config)
        devices = cluster_devices(config)
        element = element_bytes(config)
    except (ConfigError, ModelRefused):
        # The run's script or model provider may be gone, or on another machine.
        return []
    vacant: set[str] = set()
    generations: dict[frozenset[str], list[int]] = defaultdict(list)
    for plan in plans:
        vacant |= {place for place, who in plan.slots.items() if who is None}
        vacant -= {place for place, who in plan.slots.items() if who is not None}
        if vacant and (plan.full_replicas or shape.replicas) == shape.replicas:
            generations[frozenset(vacant)].append(plan.generation)
    degrees = {plan.generation: plan.degrees for plan in plans}
    drawn = []
    for places, numbers in list(generations.items())[-MAX_DRAWINGS:]:
        names = sorted({".".join(re.findall(r"(?:replica|slot) (\d+)", name)) for name in places})
        try:
            ahead = forecast(shape, devices, failed_coordinates(names, shape, devices))
        except ValueError:
            continue  # The job had a different shape at that time.
        if (
            isinstance(ahead, Forecast)
            and [*map(list, ahead.after.degrees())] == degrees[numbers[0]]
        ):
            generation = ", ".join(map(str, numbers[:5]))
            title = f"generation {generation}: {', '.join(sorted(places)[:5])} vacant"
            drawn.append((title, draw(config.job, ahead, element)))
    return drawn
