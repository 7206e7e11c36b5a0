"""The output of `everstep model check`: a model's tensors, and whether they can be sharded
unevenly.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from math import prod

from everstep.ntp.layout.atoms import Update
from everstep.ntp.layout.model_metadata import ModelMetadata
from everstep.trainer.own_loop.model.metadata import Checked
from everstep.trainer.own_loop.views.formatting import axis_name


def tensors_by_axis(model: ModelMetadata) -> Iterator[str]:
    """Yield lines that list a model's tensors by TP-sharded dimension, merging identical layers."""
    counts = model.counts
    most = min(map(counts.of, counts.axes))
    yield f"{model.parameters:,} parameters in {model.layers} layers, shardable up to TP{most}"
    for axis in (*counts.axes, None):
        specs = [spec for spec in model.tensors if spec.axis == axis]
        title = "replicated on every TP rank"
        if axis is not None:
            title = f"{counts.of(axis):,} {axis_name(axis)} ({', '.join(model.fields[axis])})"
        yield f"\n{title}: {sum(prod(spec.shape) for spec in specs):,} elements"
        alike = Counter(
            re.sub(r"layers\.\d+", "layers.N", f"{spec.name} {list(spec.shape)}")
            + ", gradient all-reduced" * spec.partial_gradient
            + ", no gradient" * (spec.update is not Update.GRADIENT)
            for spec in specs
        )
        yield from (f"{count:>4} x {line}" for line, count in alike.items())


def verdict(checked: Checked) -> str:
    """Return the line that reports that the sharded model matched the unsharded one."""
    return (
        f"TP{checked.degree} equals TP1 in {checked.steps} steps of a smaller copy of the model. "
        f"Losses agree within {checked.loss:.0e}, and gradients within {checked.gradient:.0e}."
    )
