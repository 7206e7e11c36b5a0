"""Checks that a model with uneven shards computes the same as the unsharded model.

A scaled-down copy trains three steps in float64, once in one process and once on three of four TP
ranks, as after a GPU failure. The shards then have different sizes and are not contiguous. The
sharded run is done with and without sequence parallelism, and with a different batch split. The
losses and all gradients must agree.

A faulty layer also makes the gradients of all earlier layers wrong. A separate test finds tensors
that fuse several blocks without declaring them. It zeroes the weights that read one sharding unit
(atom), such as an MLP column. If that unit's rows still get a gradient, they belong to other units.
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

from everstep.ntp.layout.atoms import VOCAB_ROW
from everstep.ntp.layout.geometry import ReplicaLayout, full_layout, with_active
from everstep.ntp.layout.groups import GroupAxis
from everstep.ntp.layout.model_metadata import ModelMetadata, ModelRefused
from everstep.ntp.layout.stages import stage_chunks, stage_specs
from everstep.ntp.uneven.comm import gloo
from everstep.ntp.uneven.comm.communicator import CPU, GroupSettings
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.definition import Definition
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import EXACT, FakeGroup, measure, usual_value
from everstep.ntp.uneven.model.pipeline import ForwardBackward, MicroBatch
from everstep.ntp.uneven.model.slot import Slot
from everstep.trainer.inspection.copies import in_forked_children
from everstep.trainer.own_loop.model.metadata import Checked
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import Request
from everstep.trainer.own_loop.step.initial_weights import own_values
from everstep.trainer.own_loop.step.optim import AdamSettings, Optimizer
from everstep.trainer.own_loop.step.shard_state import ShardState

STEPS, SAMPLES, LENGTH = 3, 3, 11
TOLERANCE: Final = 1e-4
"""The largest relative error allowed. Some layers always compute in float32, which puts the
gradients of a correct gated delta net 1.4e-5 apart. Wrong sharding causes far larger errors."""
WAIT_SECONDS: Final = 120.0


class _Step(NamedTuple):
    """The loss, gradients and layer outputs of one training step of the test model.

    `outputs` has the first sample's output of each MLP and of each token mixer, such as attention.
    """

    loss: float
    gradients: dict[str, Tensor]
    outputs: dict[str, Tensor]


def check(request: Request) -> Checked:
    """Compare a sharded model with the unsharded one, and return the largest errors.

    Raises ModelRefused, which names the faulty tensor or module. This function forks, so the
    process must have no threads.
    """
    ((model, wanted),) = in_forked_children(1, lambda _: _train_unsharded(request))
    base = min(4, *map(model.counts.of, model.counts.axes))
    active = tuple(slot for slot in range(base) if slot != 1 or base == 2)
    layout = with_active(full_layout(model.counts, base, 1).replicas[0], active)
    with tempfile.TemporaryDirectory() as directory:
        found = in_forked_children(
            len(active),
            lambda rank: _train_sharded(request, model, layout, rank, directory, wanted),
        )
    loss, gradient = map(max, zip(*(errors for rank in found for errors in rank), strict=True))
    return Checked(len(active), STEPS, loss, gradient)


class _Trial:
    """One TP rank of the scaled-down model on which uneven sharding is tested.

    Random noise is added to the initial weights, so that none is exactly 0 or 1.
    """

    def __init__(
        self,
        small: Definition,
        model: ModelMetadata,
        layout: ReplicaLayout | None = None,
        group: Any = None,
        sequence_parallel: bool = False,
    ) -> None:
        layout = layout or full_layout(model.counts, 1, 1).replicas[0]
        self._group = group = group or FakeGroup()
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
        # With a small epsilon, Adam would amplify a rounding error to a full step.
        settings = AdamSettings(0.9, 0.95, 1.0, 0.0)
        self._optimizer = Optimizer(state, tensors_of(chunk), torch.float64, settings)
        self._outputs: dict[str, Tensor] = {}
        self._names = {module: name for name, module in chunk.named_modules()}
        for module, name in self._names.items():
            if name.endswith((".self_attention", ".mlp")):
                module.register_forward_hook(self._keep)

    def step(self, number: int) -> _Step:
        """Train one step, and return its results."""
        state, self._outputs = self.state, {}
        tokens = torch.randint(self._vocabulary, (SAMPLES, LENGTH + 1), generator=self._random)
        sizes = [SAMPLES] if isinstance(self._group, FakeGroup) else [1, SAMPLES - 1]
        batches = [MicroBatch(ids[:, :-1], ids[:, 1:]) for ids in tokens.split(sizes)]
        torch._foreach_zero_([bucket.gradients for bucket in self._optimizer.buckets])
        before = self._named(state.master.clone())
        loss = self._passes.run(lambda: iter(batches), sizes, LENGTH)
        gradients = {n: self._optimizer.gradient(n).view_as(tensor) for n, tensor in before.items()}
        for spec in self.specs:
            if not torch.equal(before[spec.name], self.weights[spec.name]):
                raise ModelRefused(
                    f"{spec.name} is changed by its module, so it would differ between replicas. "
                    "Make it a parameter, or a buffer with persistent=False if no result depends "
                    "on it."
                )
            if spec.partial_gradient:
                dist.all_reduce(gradients[spec.name], group=self._group)
        # A view would be pickled with all of its buffer.
        copies = {name: tensor.clone() for name, tensor in gradients.items()}
        self._optimizer.update(number, [0.01], 1.0)
        return _Step(float(loss), copies, self._outputs)

    def _keep(self, module: Any, _inputs: Any, output: Any) -> None:
        if isinstance(output, tuple):
            self._outputs.setdefault(self._names[module], output[0][:, 0].detach().clone())

    def _named(self, flat: Tensor) -> dict[str, Tensor]:
        shards = self.state.shards
        return {
            placement.spec.name: shards.tensor(flat, placement) for placement in shards.placements
        }


def _train_unsharded(request: Request) -> tuple[ModelMetadata, list[_Step]]:
    small = definition_of(request).small()
    model = measure(small)
    if model.not_run:
        raise ModelRefused(
            f"A scaled-down copy of the model cannot be run on a CPU:\n{model.not_run}\nIf it "
            "needs other sizes, give them in model.megatron.scaled_down. If it needs a GPU, set "
            "model.check to false and parallel.sequence_parallel to true."
        )
    trial = _Trial(small, model)
    return model, [trial.step(number) for number in range(STEPS)]


def _train_sharded(
    request: Request,
    model: ModelMetadata,
    layout: ReplicaLayout,
    rank: int,
    directory: str,
    wanted: list[_Step],
) -> list[tuple[float, float]]:
    """Train one TP rank of the sharded test model, and compare it with the unsharded model.

    Returns the relative errors of the loss and of the gradients in each step.
    """
    small, group = definition_of(request).small(), StableGroup(GroupAxis.TENSOR)
    store = dist.FileStore(f"{directory}/store", -1)
    store.set_timeout(timedelta(seconds=WAIT_SECONDS))
    settings = GroupSettings("gloo", "127.0.0.1", WAIT_SECONDS, WAIT_SECONDS)
    group.communicator = gloo.connect(settings, store, rank, tuple(map(str, layout.active)))
    found = []
    for is_parallel in (False, True):
        trial = _Trial(small, model, layout, group, is_parallel)
        for number, whole in enumerate(wanted):
            step = trial.step(number)
            # Ignore gradients that are only rounding noise, such as that of the key bias.
            least = 1e-4 * max(float(gradient.abs().max()) for gradient in whole.gradients.values())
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
                f"At TP{layout.degree}{' with sequence parallelism' * is_parallel}, the model "
                f"computes different results than at TP1 (loss {step.loss:.9g} and "
                f"{whole.loss:.9g}). " + next(_reasons(small, model, step, whole, wrong))
            )
    return found


def _reasons(
    small: Definition, model: ModelMetadata, step: _Step, whole: _Step, errors: dict[str, float]
) -> Iterator[str]:
    """Yield possible reasons why the sharded and unsharded models differ, most specific first."""
    for name in _undeclared_fusions(small, model):
        yield (
            f"Some rows of {name} belong to a different shard than their positions imply. If it "
            "fuses several blocks, set its partition_sizes to the number of rows of each block."
        )
    for name, output in step.outputs.items():
        if (error := _error(output[:LENGTH], whole.outputs[name][: len(output)])) > TOLERANCE:
            yield (
                f"The output of {name} is off by {error:.1e}. The module must sum its output over "
                "pg_collection.tp, and must mix neither atoms (units of sharding) nor samples "
                "before that."
            )
    enough = min(TOLERANCE, max(errors.values()))
    *_, name = (name for name, error in errors.items() if error >= enough)
    yield (
        f"The gradient of {name} is off by {errors[name]:.1e}. If all TP ranks use this tensor or "
        "a result of it, pass that through copy_to_tensor_model_parallel_region, which sums "
        "gradients."
    )


def _undeclared_fusions(small: Definition, model: ModelMetadata) -> Iterator[str]:
    """Yield the parameters that seem to be fused, like a gate and up projection, but not marked so.

    The test zeroes the weights that read the output of one head or MLP column. If the rows that
    should belong to it still get a gradient, the parameter is not laid out as declared.
    """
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
