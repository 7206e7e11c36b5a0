"""Holds a model with uneven shards against the same model in one piece.

A narrow copy trains three steps in float64, in one process and on three slots of four, as after a
loss: with shares of unlike size that are not in one piece, with and without sequence parallelism,
and with the batch divided in another way. Losses and all gradients must agree.

Where they do not, all gradients before the fault are wrong. A tensor that packs several things
without saying so is found apart from that: if nothing reads the outputs of an atom, none of its
rows has a gradient, unless these belong to other atoms.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.ntp.comm import gloo
from everstep.ntp.comm.communicator import CPU, GroupSettings
from everstep.ntp.comm.stable_group import StableGroup
from everstep.ntp.layout.atoms import VOCAB_ROW
from everstep.ntp.layout.geometry import ReplicaLayout, full_layout, with_active
from everstep.ntp.layout.groups import GroupAxis
from everstep.ntp.layout.model_metadata import ModelMetadata, ModelRefused
from everstep.ntp.layout.stages import stage_chunks, stage_specs
from everstep.ntp.model.binding import tensors_of
from everstep.ntp.model.definition import Definition
from everstep.ntp.model.layers import build_chunk
from everstep.ntp.model.measure import EXACT, Pretended, measure, usual_value
from everstep.ntp.model.pipeline import ForwardBackward, MicroBatch
from everstep.ntp.model.slot import Slot
from everstep.trainer.inspection.copies import in_copies
from everstep.trainer.model.metadata import Checked
from everstep.trainer.model.provider import definition_of
from everstep.trainer.model.request import Request
from everstep.trainer.step.initial_weights import own_values
from everstep.trainer.step.optim import AdamSettings, Optimizer
from everstep.trainer.step.shard_state import ShardState

STEPS, SAMPLES, LENGTH = 3, 3, 11
TOLERANCE: Final = 1e-5
"""Some layers compute in float32 whatever they are given; a wrong cut is off by far more."""
WAIT_SECONDS: Final = 120.0


class _Step(NamedTuple):
    """`outputs` are those of mixers and MLPs for the first sample, in order."""

    loss: float
    gradients: dict[str, Tensor]
    outputs: dict[str, Tensor]


def check(request: Request) -> Checked:
    """Raises ModelRefused, which names the tensor or module. This process must have no threads."""
    ((model, wanted),) = in_copies(1, lambda _: _in_one_piece(request))
    base = min(4, *map(model.counts.of, model.counts.axes))
    active = tuple(slot for slot in range(base) if slot != 1 or base == 2)
    layout = with_active(full_layout(model.counts, base, 1).replicas[0], active)
    with tempfile.TemporaryDirectory() as folder:
        found = in_copies(
            len(active), lambda rank: _in_slots(request, model, layout, rank, folder, wanted)
        )
    loss, gradient = map(max, zip(*(each for rank in found for each in rank), strict=True))
    return Checked(len(active), STEPS, loss, gradient)


class _Trial:
    """A slot of the narrow copy, with weights that leave nothing at zero or one."""

    def __init__(
        self,
        small: Definition,
        model: ModelMetadata,
        layout: ReplicaLayout | None = None,
        group: Any = None,
        sequence_parallel: bool = False,
    ) -> None:
        layout = layout or full_layout(model.counts, 1, 1).replicas[0]
        self._group = group = group or Pretended()
        slot = layout.active[group.rank()]
        self.specs = stage_specs(model, stage_chunks(model.layers, 1, 0, 1), sequence_parallel)
        self.state = state = ShardState(self.specs, layout, slot, torch.float64, CPU)
        self._random = torch.Generator().manual_seed(0)
        self._vocabulary = small.config.vocab_size
        own, self.weights = own_values(small, self.specs, 0), self._named(state.master)
        for spec in self.specs:
            noise = 0.1 * torch.randn(spec.shape, generator=self._random, dtype=torch.float64)
            whole = noise + own.get(spec.name, usual_value(spec.name) or 0.0)
            self.weights[spec.name].copy_(state.local_part(spec, whole))
        numerics = replace(
            EXACT, sequence_parallel=sequence_parallel, sums_shared_keys=model.sums_shared_keys
        )
        chunk = build_chunk(small, numerics, Slot.of(layout.shards, slot, group))
        self._passes = ForwardBackward([chunk], group, None, CPU)
        # With a small epsilon Adam would make a step of a rounding error.
        settings = AdamSettings(0.9, 0.95, 1.0, 0.0)
        self._optimizer = Optimizer(state, tensors_of(chunk), torch.float64, settings)
        self._outputs: dict[str, Tensor] = {}
        self._names = {module: name for name, module in chunk.named_modules()}
        for module, name in self._names.items():
            if name.endswith((".self_attention", ".mlp")):
                module.register_forward_hook(self._keep)

    def step(self, number: int) -> _Step:
        """Train a step."""
        state, self._outputs = self.state, {}
        tokens = torch.randint(self._vocabulary, (SAMPLES, LENGTH + 1), generator=self._random)
        sizes = [SAMPLES] if isinstance(self._group, Pretended) else [1, SAMPLES - 1]
        batches = [MicroBatch(each[:, :-1], each[:, 1:]) for each in tokens.split(sizes)]
        torch._foreach_zero_([each.gradients for each in self._optimizer.buckets])
        before = self._named(state.master.clone())
        loss = self._passes.run(lambda: iter(batches), sizes, LENGTH)
        gradients = {n: self._optimizer.gradient(n).view_as(each) for n, each in before.items()}
        for spec in self.specs:
            if not torch.equal(before[spec.name], self.weights[spec.name]):
                raise ModelRefused(
                    f"{spec.name} is changed by its module, so replicas would differ in it; make "
                    "it a parameter, or a buffer with persistent=False if no result depends on it"
                )
            if spec.partial_gradient:
                dist.all_reduce(gradients[spec.name], group=self._group)
        # A view would be pickled with all of its buffer.
        copies = {name: each.clone() for name, each in gradients.items()}
        self._optimizer.update(number, [0.01], 1.0)
        return _Step(float(loss), copies, self._outputs)

    def _keep(self, module: Any, _inputs: Any, output: Any) -> None:
        if isinstance(output, tuple):
            self._outputs.setdefault(self._names[module], output[0][:, 0].detach().clone())

    def _named(self, flat: Tensor) -> dict[str, Tensor]:
        shards = self.state.shards
        return {each.spec.name: shards.tensor(flat, each) for each in shards.placements}


def _in_one_piece(request: Request) -> tuple[ModelMetadata, list[_Step]]:
    small = definition_of(request).small()
    model = measure(small)
    if model.not_run:
        raise ModelRefused(
            f"a narrow copy of the model cannot be run on a CPU:\n{model.not_run}\nIf it needs "
            "other sizes, give them in model.megatron.scaled_down. If it needs a GPU, set "
            "model.check to false, and parallel.sequence_parallel to true"
        )
    trial = _Trial(small, model)
    return model, [trial.step(number) for number in range(STEPS)]


def _in_slots(
    request: Request,
    model: ModelMetadata,
    layout: ReplicaLayout,
    rank: int,
    folder: str,
    wanted: list[_Step],
) -> list[tuple[float, float]]:
    """The differences of loss and gradients in each step."""
    small, group = definition_of(request).small(), StableGroup(GroupAxis.TENSOR)
    store = dist.FileStore(f"{folder}/store", -1)
    store.set_timeout(timedelta(seconds=WAIT_SECONDS))
    settings = GroupSettings("gloo", "127.0.0.1", WAIT_SECONDS, WAIT_SECONDS)
    group.communicator = gloo.connect(settings, store, rank, tuple(map(str, layout.active)))
    found = []
    for is_parallel in (False, True):
        trial = _Trial(small, model, layout, group, is_parallel)
        for number, whole in enumerate(wanted):
            step = trial.step(number)
            # A gradient that is nothing but rounding, as that of the bias of keys, says nothing.
            least = 1e-4 * max(float(each.abs().max()) for each in whole.gradients.values())
            parts = [trial.state.local_part(s, whole.gradients[s.name]) for s in trial.specs]
            own = (step.gradients[spec.name] for spec in trial.specs)
            errors = torch.stack([_error(*pair, least) for pair in zip(own, parts, strict=True)])
            dist.all_reduce(errors, dist.ReduceOp.MAX, group=group)
            found.append((abs(step.loss / whole.loss - 1), float(errors.max())))
            if max(found[-1]) <= TOLERANCE:
                continue
            if rank:
                return found
            wrong = {s.name: float(e) for s, e in zip(trial.specs, errors, strict=True)}
            raise ModelRefused(
                f"at TP{layout.degree}{' with sequence parallelism' * is_parallel} the model is "
                f"not what it is at TP1 (loss {step.loss:.9g} and {whole.loss:.9g}): "
                + next(_reasons(small, model, step, whole, wrong))
            )
    return found


def _reasons(
    small: Definition, model: ModelMetadata, step: _Step, whole: _Step, errors: dict[str, float]
) -> Iterator[str]:
    """What may be wrong, the most exact first."""
    for name in _packed(small, model):
        yield (
            f"rows of {name} belong to other atoms than their places say. If it packs several "
            "things behind each other, set its partition_sizes to the rows of each"
        )
    for name, output in step.outputs.items():
        if (error := _error(output[:LENGTH], whole.outputs[name][: len(output)])) > TOLERANCE:
            yield (
                f"the output of {name} is off by {error:.1e}. It must sum over pg_collection.tp, "
                "and mix neither atoms nor samples before that"
            )
    enough = min(TOLERANCE, max(errors.values()))
    *_, name = (name for name, error in errors.items() if error >= enough)
    yield (
        f"the gradient of {name} is off by {errors[name]:.1e}. If all slots compute with it or "
        "its result, pass that through copy_to_tensor_model_parallel_region, which sums gradients"
    )


def _packed(small: Definition, model: ModelMetadata) -> Iterator[str]:
    """The tensors that have a gradient in an atom whose outputs nothing reads."""
    for axis in sorted(set(model.counts.axes) - {VOCAB_ROW}):
        specs = [spec for spec in model.tensors if spec.axis == axis]
        readers = [s for s in specs if s.atom_dim and s.shape[0] == small.config.hidden_size]
        for atom in (0, -1) if readers else ():
            trial = _Trial(small, model)
            for spec in readers:
                trial.weights[spec.name].select(spec.atom_dim, atom).zero_()
            gradients = trial.step(0).gradients
            for spec in specs:
                if spec not in readers and gradients[spec.name].select(spec.atom_dim, atom).any():
                    yield spec.parameter


def _error(got: Tensor, wanted: Tensor, least: float = 1e-30) -> Tensor:
    return ((got - wanted).abs().max() / wanted.abs().max().clamp(min=least)).nan_to_num(torch.inf)
