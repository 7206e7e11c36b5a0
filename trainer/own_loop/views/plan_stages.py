"""The part of `everstep plan` that lists the training stages and checks the memory of each.

The estimate counts weights, gradients, optimizer state and activations. It omits the CUDA context,
NCCL's buffers and fragmentation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from rich.console import Group
from rich.table import Table
from rich.text import Text

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.plan import NoPlan
from everstep.health.events import DeviceId
from everstep.ntp.layout.geometry import SlotRef
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schedule import stage_schedules
from everstep.trainer.config.stages import TrainingStage, with_ends
from everstep.trainer.own_loop.model.activations import activation_bytes
from everstep.trainer.own_loop.model.job_shape import element_bytes
from everstep.trainer.own_loop.model.metadata import sharded
from everstep.trainer.own_loop.planning.ep_group_pace import by_group
from everstep.trainer.own_loop.planning.forecast import Forecast, plans_after, slot_bytes
from everstep.trainer.views.plan_formatting import amount

USUAL_GPU_BYTES = 80 * 10**9
SAVINGS: Sequence[tuple[str, str, Any]] = (
    ("train", "micro_batch_size", 1),
    ("parallel", "sequence_parallel", True),
    ("model", "recompute_granularity", "full"),
)
"""The settings that save activation memory without more GPUs, the cheapest first."""


class Memory(NamedTuple):
    """The memory use of one GPU, in bytes."""

    state: int
    activations: int

    def __str__(self) -> str:
        return f"{amount(sum(self))} = {amount(self.state)} + {amount(self.activations)}"


def stage_report(
    config: RunConfig, ahead: Forecast, devices: Sequence[DeviceId], gpu_bytes: int | None
) -> tuple[Group, bool]:
    """Return tables of each training stage's settings and GPU memory, and whether all stages fit.

    A stage fits if it needs at most `gpu_bytes` per GPU while all GPUs work. If `gpu_bytes` is
    None, exceeding the default limit `USUAL_GPU_BYTES` only causes a warning. The tables also show
    the memory after a failure. That is the failure in the forecast `ahead`, or else the loss of one
    GPU without a spare.
    """
    after: OwnLoopPlan | None = ahead.after
    if not ahead.failed:
        first = ahead.before.placement[0].coordinate
        plans = plans_after(ahead.shape, devices[: ahead.shape.workers], [first])
        after = None if isinstance(plans, NoPlan) else plans.after
    full = _Gpus(config, ahead.shape, ahead.before)
    reduced = None if after is None else _Gpus(config, ahead.shape, after)
    loss = "after the loss" if ahead.failed else "after losing a GPU"
    limit = gpu_bytes or USUAL_GPU_BYTES
    headings = ("stage", "steps", "tokens", "batch", "sequence", "rotary base", "peak LR", "data")
    settings = Table(*headings, box=None, pad_edge=False)
    memory = Table("stage", "with all GPUs", loss, box=None, pad_edge=False)
    problems, fits = [], True
    for stage, end in with_ends(config.train):
        own = config.model_copy(update={"train": stage.train})
        settings.add_row(*map(Text, _settings(config, stage, end)))
        later = str(reduced.fullest(own)) if reduced else "no replica is left"
        memory.add_row(str(stage.number), str(full.fullest(own)), later)
        for gpus, when in ((full, "with all GPUs"), (reduced, loss)):
            if gpus and (needed := sum(gpus.fullest(own))) > limit:
                fits &= gpus is not full or gpu_bytes is None
                problems.append(
                    f"WARNING: Stage {stage.number} does not fit {when}. It needs about "
                    f"{amount(needed)} per GPU. {_remedy(own, gpus, limit)}"
                )
                break
    given = "--gpu-memory" if gpu_bytes else "change it with --gpu-memory"
    title = (
        f"Memory per GPU = state + estimated activations. The limit is {amount(limit)} ({given})."
    )
    verdict = [Text(line, style="bold red") for line in problems] or [Text("Every stage fits.")]
    return Group(Text(), settings, Text(), Text(title), memory, *verdict), fits


class _Gpus:
    """Estimates the memory use of a job's GPUs in the parallel layout of `plan`."""

    def __init__(self, config: RunConfig, shape: JobShape, plan: OwnLoopPlan) -> None:
        self._model, self._places = sharded(config), sum(plan.batch_split)
        # The largest state for each pipeline stage, TP degree and local batch.
        self._state: defaultdict[tuple[int, int, int], int] = defaultdict(int)
        groups = [group for ep_group in plan.by_ep_group for group in plan.context_groups(ep_group)]
        shares = list(by_group(shape, plan.layout, plan.batch_split))
        for number in range(shape.stages):
            own = slice(number, number + 1)
            one = replace(shape, sizes=shape.sizes[own], frozen=shape.frozen[own])
            held = slot_bytes(one, plan, element_bytes(config))
            for share, group in zip(shares, groups, strict=True):
                for replica in group:
                    key = number, replica.degree, share
                    slots = (held[SlotRef(replica.replica, slot)] for slot in replica.active)
                    self._state[key] = max(self._state[key], *slots)

    def fullest(self, config: RunConfig) -> Memory:
        """Return the highest memory use of any GPU at `config`'s batch size and sequence length."""
        found = []
        for (number, degree, share), state in self._state.items():
            samples = -(-share * config.train.global_batch_size // self._places)
            kept = activation_bytes(config, self._model, number, degree, samples)
            found.append(Memory(state, kept))
        return max(found, key=sum)


def _settings(config: RunConfig, stage: TrainingStage, end: int) -> Iterator[str]:
    yield str(stage.number)
    yield f"{stage.first_step}-{end - 1}"
    yield f"{stage.tokens_until(end) - stage.tokens_before:,}"
    yield f"{stage.train.global_batch_size}{' (ramp)' if stage.train.batch_ramp else ''}"
    yield str(stage.train.seq_length)
    own = "the model's" if config.model.provider else config.model.rotary_base
    yield str(stage.rotary_base or own)
    yield f"{stage_schedules(config.train)[stage.number].rates.learning_rate:.3g}"
    data = config.data
    weights = {source.path: source.weight for source in stage.blend} or data.weighted_paths
    if len(weights) > 1:
        total = sum(weights.values())
        yield ", ".join(f"{Path(path).name} {part / total:.0%}" for path, part in weights.items())
    else:
        yield Path(next(iter(weights), data.path or data.kind)).name


def _remedy(config: RunConfig, gpus: _Gpus, limit: int) -> str:
    """Return advice for a training stage that exceeds GPU memory.

    The advice is the memory-saving settings (`SAVINGS`) that suffice, or else more parallelism.
    """
    changes, memory = [], gpus.fullest(config)
    for section, name, value in SAVINGS:
        changed = getattr(config, section).model_copy(update={name: value})
        tried = config.model_copy(update={section: changed})
        if sum(less := gpus.fullest(tried)) < sum(memory):
            config, memory = tried, less
            changes.append(f"{section}.{name}={str(value).lower()}")
        if sum(memory) <= limit:
            return f"With {' and '.join(changes)}, it needs {amount(sum(memory))}."
    if memory.state > memory.activations:
        shard = "" if config.train.shard_optimizer else "set train.shard_optimizer, or "
        return f"Most of that is state, so {shard}raise parallel.tensor or parallel.pipeline."
    return "Raise parallel.context or parallel.tensor, or lower the stage's seq_length."
