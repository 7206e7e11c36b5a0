"""The update equals that of torch.optim.AdamW, and does not depend on an element's offset.

tests/own_loop/cuda/test_optimizer_on_gpus.py repeats both with the fused kernels.
"""

import gc
import weakref
from dataclasses import replace

import pytest
import torch
from builders import replica_layout
from dense import ADAM, cut, fill, named, normal, run_of, same_bits, without_a_model
from torch import Tensor

from benchmarks.lib.shapes import ModelShape, tensor_specs
from everstep.ntp.layout.atoms import TensorSpec, Update
from everstep.ntp.layout.geometry import ReplicaLayout
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.trainer.own_loop.step.optim import Optimizer
from everstep.trainer.own_loop.step.shard_state import ShardState

SHAPE = ModelShape(1, 24, 10, 5, 4, 43, 67, gated=True, bias=True, tied=False, norm_bias=True)
SPECS = tensor_specs(SHAPE)
WHOLE = replica_layout(SHAPE)
SETTINGS = replace(ADAM, groups=(("*linear_fc1*",),))
RATES = [(1e-2, 2e-2), (3e-3, 1e-3), (7e-3, 0.0)]
"""For each step the learning rate, and that of the group."""
SCALE = 1 / 3
CPU = torch.device("cpu")


def state_of(
    dtype: torch.dtype,
    layout: ReplicaLayout = WHOLE,
    slot: int = 0,
    part: OptimizerShard | None = None,
    bucket_elements: int = 1 << 20,
    device: torch.device = CPU,
) -> ShardState:
    state = ShardState(
        SPECS, layout, slot, dtype, device, part=part, bucket_elements=bucket_elements
    )
    fill(state.shards, layout, state.master, lambda spec: normal(spec, 100))
    return state


def train(state: ShardState, anew: bool = False) -> list[dict[str, Tensor]]:
    """Parameters and moments after a few updates. `anew`: each has an optimizer of its own."""
    optimizer = None
    for step, rates in enumerate(RATES):
        if optimizer is None or anew:
            optimizer, _ = without_a_model(state, state.master.dtype, SETTINGS)
        for spec in SPECS:
            gradient = cut(spec, state.layout, state.slot, normal(spec, step))
            optimizer.gradient(spec.name).copy_(gradient.flatten())
        optimizer.update(step, rates, SCALE)
    return [named(state.shards, buffer.cpu()) for buffer in state.persistent]


def check_places_and_cuts(dtype: torch.dtype, device: torch.device = CPU) -> None:
    """Slots of any degree, and optimizer shards of any size, get the bits of the whole model."""
    dense = train(state_of(dtype, device=device))
    reduced = replica_layout(SHAPE, 5, (0, 2, 4))
    for layout, slot, part, bucket_elements in [
        (replica_layout(SHAPE, 2), 1, None, 1),
        *((reduced, slot, None, 3000) for slot in reduced.active),
        # The last one is a guest.
        *((WHOLE, 0, OptimizerShard(number, 3), 1 << 20) for number in range(4)),
        *((reduced, 2, OptimizerShard(number, 7), 1000) for number in (0, 3, 6)),
    ]:
        state = state_of(dtype, layout, slot, part, bucket_elements, device)
        for whole, got in zip(dense, train(state), strict=True):
            wanted = {
                p.spec.name: run_of(cut(p.spec, layout, slot, whole[p.spec.name]), p.elements)
                for p in state.shards.placements
            }
            same_bits(f"slot {slot}, {part}", {n: e.flatten() for n, e in got.items()}, wanted)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_an_update_does_not_depend_on_the_place_or_the_cut(dtype: torch.dtype) -> None:
    check_places_and_cuts(dtype)


def check_like_adamw(dtype: torch.dtype, device: torch.device = CPU) -> None:
    """The update is torch's, also by an optimizer that is built in the middle of a run."""
    parameters = {spec: torch.nn.Parameter(normal(spec, 100).clone()) for spec in SPECS}
    groups = [
        {"params": [each], "weight_decay": 0.1 * bool(spec.axis and spec.name.endswith("weight"))}
        for spec, each in parameters.items()
    ]
    reference = torch.optim.AdamW(groups, betas=(0.9, 0.95), eps=1e-8)
    for step, rates in enumerate(RATES):
        for (spec, each), group in zip(parameters.items(), reference.param_groups, strict=True):
            group["lr"], each.grad = rates["linear_fc1" in spec.name], normal(spec, step) * SCALE
        reference.step()
    got, anew = (train(state_of(dtype, device=device), each) for each in (False, True))
    for one, other in zip(got, anew, strict=True):
        same_bits("a new optimizer", one, other)
    for spec, each in parameters.items():
        wanted = each.data, reference.state[each]["exp_avg"], reference.state[each]["exp_avg_sq"]
        found = tuple(kind[spec.name].double() for kind in got)
        torch.testing.assert_close(found, wanted, rtol=0, atol=16 * torch.finfo(dtype).eps)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_it_is_torchs_adamw(dtype: torch.dtype) -> None:
    check_like_adamw(dtype)


@pytest.mark.parametrize("threads", [1, 2])
def test_an_update_does_not_depend_on_the_length(threads: int) -> None:
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        vectors = [element_by_element(length) for length in (1, 7, 8, 31, 64, 1000, 70_001)]
    finally:
        torch.set_num_threads(before)
    for vector in vectors:
        assert torch.equal(vector, vectors[-1][: len(vector)])


def element_by_element(length: int) -> Tensor:
    """Parameters after updates of a model that is one replicated vector."""
    state = ShardState([TensorSpec("vector", None, (length,), -1)], WHOLE, 0, torch.float32, CPU)
    generator = torch.Generator().manual_seed(3)
    values = torch.randn(4, 70_001, generator=generator)[:, :length]
    state.master.copy_(values[0])
    optimizer, _ = without_a_model(state, torch.float32)
    for step in range(3):
        optimizer.gradient("vector").copy_(values[step + 1])
        optimizer.update(step, [1e-2], SCALE)
    return state.master


def test_a_frozen_tensor_is_not_updated() -> None:
    specs = [TensorSpec("frozen.weight", None, (5,), -1, update=Update.NONE), SPECS[0]]
    state = ShardState(specs, WHOLE, 0, torch.float32, CPU)
    state.master.fill_(1.0)
    prepare()
    optimizer = Optimizer(state, {}, torch.float32, ADAM)
    for bucket in optimizer.buckets:
        bucket.gradients.fill_(1.0)
    optimizer.update(0, [1e-2], 1.0)
    after = named(state.shards, state.master)
    assert (after["frozen.weight"] == 1).all() and (after[SPECS[0].name] < 1).all()


def test_between_is_called_once_before_the_parameters_change() -> None:
    state = state_of(torch.float64)
    optimizer, _ = without_a_model(state, torch.float64)
    master, seen = state.master.clone(), []
    optimizer.update(0, [1e-2], SCALE, lambda: seen.append(torch.equal(state.master, master)))
    assert seen == [True] and not torch.equal(state.master, master)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
def test_a_model_in_full_precision_computes_with_the_master_parameters(dtype: torch.dtype) -> None:
    state = state_of(dtype)
    optimizer, tensors = without_a_model(state, dtype)
    for each in state.shards.placements:
        assert tensors[each.spec.name].data_ptr() == state.master[each.offset :].data_ptr()
    assert not any(each.parameters.untyped_storage().nbytes() for each in optimizer.buckets)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_gradients_accumulate_in_float32(dtype: torch.dtype) -> None:
    optimizer, tensors = without_a_model(state_of(dtype), dtype)
    weight, reports = tensors[SPECS[0].name], []
    for bucket in optimizer.buckets:
        bucket.begin(65, lambda: reports.append(float(weight.main_grad.max())))
    # 1 + 64 * 2**-9 is lost if bfloat16 accumulates: 2**-9 is less than half of its last place.
    for value in (1.0, *[2.0**-9] * 64):
        weight.backward(torch.full_like(weight, value))
    gradient = optimizer.gradient(SPECS[0].name)
    assert gradient.dtype is torch.float32 and (gradient == 1.125).all()
    assert reports == [1.125], "its bucket is complete once, after the last pass"


def test_bfloat16_keeps_masters_that_remember_small_updates() -> None:
    state = state_of(torch.bfloat16, replica_layout(SHAPE, 2))
    optimizer, tensors = without_a_model(state, torch.bfloat16, replace(ADAM, weight_decay=0.0))
    assert {each.dtype for each in tensors.values()} == {torch.bfloat16}
    before = named(state.shards, state.master)
    for step in range(64):
        for bucket in optimizer.buckets:
            bucket.gradients.fill_(1.0)
        optimizer.update(step, [1e-4], 1.0)
    # Each update is too small for most bfloat16 parameters; 64 of them are not.
    for name, master in named(state.shards, state.master).items():
        assert torch.equal(tensors[name], master.bfloat16())
        assert ((before[name] - master - 64e-4).abs() < 1e-4).all()


@pytest.mark.parametrize(
    "parts",
    [
        (None, OptimizerShard(1, 2)),
        (OptimizerShard(0, 3), OptimizerShard(2, 2)),
        (OptimizerShard(0, 2), None),
    ],
)
def test_a_model_keeps_its_gradients_when_its_shard_is_recut(
    parts: tuple[OptimizerShard | None, ...],
) -> None:
    old, new = (state_of(torch.float64, part=each, bucket_elements=3000) for each in parts)
    before, tensors = without_a_model(old, torch.float64)
    for sample in (0, 1):
        optimizer = Optimizer(new, tensors, torch.float64, ADAM, before) if sample else before
        for bucket in optimizer.buckets:
            bucket.begin(1, lambda: None)
        for spec in SPECS:
            tensors[spec.name].backward(normal(spec, sample))
    got = {spec.name: optimizer.gradient(spec.name).view(spec.shape) for spec in SPECS}
    same_bits("gradients", got, {spec.name: normal(spec, 0) + normal(spec, 1) for spec in SPECS})
    assert not any(each.gradients.untyped_storage().nbytes() for each in before.buckets)
    # Else each recut would leave one more hook on every parameter.
    wrappers = [weakref.ref(each._ddp) for each in before.buckets]
    del before
    gc.collect()
    assert not any(each() for each in wrappers)
