"""Mixtures of experts: the layer of one slot against a loop over tokens, its tensors, its plans.

Uneven shards of whole models are compared over real processes in tests/own_loop/gloo.
"""

from __future__ import annotations

from dataclasses import replace

import builders
import pytest
import torch
import torch.nn.functional as functional
from torch import Tensor

from benchmarks.lib.shapes import ModelShape, atom_counts, tensor_specs
from everstep.elastic.planning.job_shape import JobShape, preferred_devices
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.plan import Action, Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import (
    EXPERT,
    KV_GROUP,
    MLP_COLUMN,
    VOCAB_ROW,
    AtomCounts,
    atom_elements_by_axis,
)
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.model.experts import ExpertShard
from everstep.ntp.uneven.model.measure import FakeGroup
from everstep.ntp.uneven.model.rows import take_rows
from everstep.ntp.uneven.model.slot import Slot
from everstep.trainer.config.file import ConfigError, load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.planning.planner import plan_generation
from everstep.trainer.own_loop.planning.session import Session
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.shard_state import ShardState

CPU = torch.device("cpu")
SHAPE = builders.model_shape(
    hidden=8, kv_channels=2, ffn=11, vocab=37, experts=7, expert_ffn=5, top_k=3
)
PLAIN = replace(SHAPE, gated=False)


def route(hidden, weight, top_k):
    layer = shard(replace(SHAPE, experts=len(weight), top_k=top_k), (0,), hidden.dtype)
    layer.router.weight.data = weight
    return layer.router(hidden)


def shard(shape: ModelShape, owned: tuple[int, ...], dtype: torch.dtype) -> ExpertShard:
    """The layer of a slot with these experts; weights depend on the expert alone."""
    slot = Slot({EXPERT: [Range(each, each + 1) for each in owned]}, FakeGroup())
    layer = ExpertShard(definition_of(shape.request).config, slot).to(dtype)
    router, first, second = drawn(shape)
    mine = list(owned)
    with torch.no_grad():
        layer.router.weight.copy_(router)
        layer.experts["weight1"].copy_(first[mine])
        layer.experts["weight2"].copy_(second[mine])
    return layer


def drawn(shape: ModelShape) -> tuple[Tensor, Tensor, Tensor]:
    """Router [experts, h], first [experts, (2,) f, h] and second matrices [experts, h, f]."""
    generator = torch.Generator().manual_seed(5)
    experts, ffn, hidden = shape.experts, shape.expert_ffn, shape.hidden
    first = (experts, 2, ffn, hidden) if shape.gated else (experts, ffn, hidden)
    sizes = ((experts, hidden), first, (experts, hidden, ffn))
    router, one, two = (
        torch.randn(size, generator=generator, dtype=torch.float64) * 0.5 for size in sizes
    )
    return router, one, two


def tokens(sequence: int = 6, batch: int = 3, seed: int = 1) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(sequence, batch, SHAPE.hidden, generator=generator, dtype=torch.float64)


def one_by_one(shape: ModelShape, hidden: Tensor, weights: tuple[Tensor, ...]) -> Tensor:
    """The whole layer, token by token and expert by expert."""
    router, first, second = weights
    output = []
    for token in hidden.flatten(0, 1):
        logits = router @ token
        chosen = sorted(range(shape.experts), key=lambda e: (-logits[e].item(), e))[: shape.top_k]
        gates = (logits[chosen] - logits.max()).exp()
        parts = []
        for expert in chosen:
            if shape.gated:
                columns = functional.silu(first[expert, 0] @ token) * (first[expert, 1] @ token)
            else:
                columns = functional.gelu(first[expert] @ token)
            parts.append(second[expert] @ columns)
        output.append((torch.stack(parts) * gates.unsqueeze(1)).sum(0) / gates.sum())
    return torch.stack(output).view_as(hidden)


@pytest.mark.parametrize("shape", [SHAPE, PLAIN], ids=["swiglu", "gelu"])
@pytest.mark.parametrize("top_k", [2, 3, 7])
def test_one_slot_is_a_loop_over_tokens_and_experts(shape: ModelShape, top_k: int) -> None:
    shape = replace(shape, top_k=top_k)
    layer = shard(shape, tuple(range(shape.experts)), torch.float64)
    ours, theirs = tokens().requires_grad_(), tokens().requires_grad_()
    weights = tuple(weight.requires_grad_() for weight in drawn(shape))
    output, bias = layer(ours, padding_mask=None)
    expected = one_by_one(shape, theirs, weights)
    assert bias is None
    torch.testing.assert_close(output, expected, rtol=1e-12, atol=1e-12)
    upstream = tokens(seed=2)
    (output * upstream).sum().backward()
    (expected * upstream).sum().backward()
    torch.testing.assert_close(ours.grad, theirs.grad, rtol=1e-11, atol=1e-12)
    for parameter, weight in zip(layer.parameters(), weights, strict=True):
        assert parameter.grad is not None and weight.grad is not None
        torch.testing.assert_close(
            parameter.grad, weight.grad.view(parameter.shape), rtol=1e-11, atol=1e-12
        )


def test_slots_share_the_output_and_the_routers_gradient() -> None:
    """Their outputs, and their gradients of tokens and router, sum to those of one slot."""
    upstream = tokens(seed=2)

    def run(owned: tuple[int, ...]) -> tuple[Tensor, Tensor, Tensor]:
        layer, hidden = shard(SHAPE, owned, torch.float64), tokens().requires_grad_()
        output = layer(hidden)[0]
        (output * upstream).sum().backward()
        gradient = layer.router.weight.grad
        assert hidden.grad is not None and gradient is not None
        return output.detach(), hidden.grad, gradient

    whole = run(tuple(range(7)))
    # Storage order is home first, so not ascending after a loss.
    parts = [run(owned) for owned in ((4, 0), (1, 2, 6), (3, 5))]
    for together, apart in zip(whole, zip(*parts, strict=True), strict=True):
        torch.testing.assert_close(torch.stack(apart).sum(0), together, rtol=1e-12, atol=1e-12)
        assert not any(torch.allclose(part, together) for part in apart)


def test_experts_without_tokens_have_zero_gradients_and_keep_the_graph_whole() -> None:
    """Otherwise their slot would miss the collectives of backward, and the others wait."""
    layer = shard(replace(SHAPE, top_k=2), (1, 5), torch.float64)
    called: list[Tensor] = []
    for parameter in layer.parameters():
        parameter.grad = torch.zeros_like(parameter)
        parameter.register_post_accumulate_grad_hook(called.append)
    with torch.no_grad():
        layer.router.weight[[1, 5]] = layer.router.weight[[0, 2]].neg()
    hidden = tokens()
    experts = route(hidden.flatten(0, 1), layer.router.weight, 2)[1]
    lonely = hidden.flatten(0, 1)[~((experts == 1) | (experts == 5)).any(1)].unsqueeze(1)
    assert len(lonely)
    lonely.requires_grad_()
    output = layer(lonely)[0]
    assert output.requires_grad
    assert not output.any()
    output.sum().backward()
    assert lonely.grad is not None and not lonely.grad.any()
    assert {id(each) for each in called} == {id(each) for each in layer.parameters()}
    assert not any(
        parameter.grad.any() for parameter in layer.parameters() if parameter.grad is not None
    )


def test_a_tokens_output_depends_on_this_token_alone() -> None:
    layer = shard(SHAPE, tuple(range(7)), torch.float64)
    hidden = tokens(sequence=9)
    together = layer(hidden)[0]
    alone = torch.cat([layer(hidden[place : place + 1])[0] for place in range(9)])
    torch.testing.assert_close(alone, together, rtol=1e-13, atol=1e-13)


def test_positions_without_gradient_leave_none() -> None:
    """The padding of sequence parallelism: routed like any token, with nothing coming back."""
    gradients = []
    for padding in (0, 5):
        layer = shard(SHAPE, tuple(range(7)), torch.float64)
        padded = torch.cat([tokens(), tokens(sequence=5, seed=9)[:padding] * 1e3])
        (layer(padded)[0][:6] * tokens(seed=2)).sum().backward()
        gradients.append([parameter.grad for parameter in layer.parameters()])
    for got, wanted in zip(*gradients, strict=True):
        torch.testing.assert_close(got, wanted, rtol=1e-13, atol=1e-13)


def test_of_equal_logits_the_lower_expert_goes_first() -> None:
    hidden = torch.ones(4, 8)
    weight = torch.tensor([1.0, 3.0, 2.0, 3.0, 3.0, 2.0]).unsqueeze(1).expand(-1, 8)
    gates, experts = route(hidden, weight, 4)
    assert experts.tolist() == [[1, 3, 4, 2]] * 4
    assert torch.equal(gates[:, 0], gates[:, 2])


def test_bfloat16_routes_in_float32() -> None:
    """Two experts that bfloat16 cannot tell apart: the second is better by 2**-9."""
    hidden = torch.tensor([[1.0, 2.0**-9]], dtype=torch.bfloat16)
    weight = torch.tensor([[1.0, 0.0], [1.0, 1.0], [0.5, 0.0]], dtype=torch.bfloat16)
    gates, experts = route(hidden, weight, 2)
    assert experts.tolist() == [[1, 0]]
    assert gates.dtype is torch.float32
    layer = shard(SHAPE, tuple(range(7)), torch.bfloat16)
    output = layer(tokens().bfloat16())[0]
    assert output.dtype is torch.bfloat16
    # Rounded weights may choose others for a token near a tie: of most tokens, the output is right.
    expected = one_by_one(SHAPE, tokens(), drawn(SHAPE))
    close = torch.isclose(output.double(), expected, rtol=0.1, atol=0.1).all(-1)
    assert close.double().mean() > 0.8


def test_taking_rows_has_the_gradient_of_index_select() -> None:
    matrix = tokens().flatten(0, 1)[:5].requires_grad_()
    rows = torch.tensor([0, 3, 4, 3, 1, 4])

    def take(matrix: Tensor) -> Tensor:
        taken: Tensor = take_rows(matrix, rows, [3, 0, 2, 1])
        return taken

    assert torch.equal(take(matrix), matrix[rows])
    assert torch.autograd.gradcheck(take, (matrix,))


def test_a_model_of_experts_has_no_mlp_columns() -> None:
    assert atom_counts(SHAPE) == AtomCounts(3, 0, 37, 7)
    assert atom_counts(replace(SHAPE, experts=0)) == AtomCounts(3, 11, 37, 0)
    specs = tensor_specs(SHAPE)
    assert not any(spec.axis == MLP_COLUMN for spec in specs)
    sizes = atom_elements_by_axis(specs)
    # Two layers; gate, up and down of five columns; norms and the router are replicated.
    assert (sizes.expert, sizes.mlp_column) == (2 * 3 * 5 * 8, 0)
    assert sizes.replicated == 2 * (2 * 8 + 7 * 8) + 8
    assert atom_elements_by_axis(tensor_specs(PLAIN)).expert == 2 * 2 * 5 * 8


def test_the_second_matrix_of_an_expert_is_initialised_as_a_residual_projection() -> None:
    shape = replace(SHAPE, hidden=32, expert_ffn=64)
    layout = builders.replica_layout(shape)
    state = ShardState(tensor_specs(shape), layout, 0, torch.float64, CPU)
    initialize(state, 3, 0.2, layers=shape.layers)
    deviations = {
        placement.spec.name: float(state.shards.tensor(state.master, placement).std())
        for placement in state.shards.placements
        if ".mlp." in placement.spec.name
    }
    assert sum(name.endswith("experts.weight2") for name in deviations) == shape.layers
    for name, deviation in deviations.items():
        expected = 0.1 if name.endswith("experts.weight2") else 0.2
        assert deviation == pytest.approx(expected, rel=0.15), name


def configured(*overrides: str) -> RunConfig:
    return load(builders.DEMO, ("model.num_moe_experts=8", *overrides))


def test_a_configuration_of_experts() -> None:
    shape = model_metadata(configured("model.moe_ffn_hidden_size=24", "model.moe_router_topk=3"))
    assert (8, 2, 24, 128) in [spec.shape for spec in shape.tensors]
    assert (8, 2, 344, 128) in [spec.shape for spec in model_metadata(configured()).tensors]
    # Columns of an MLP that the model does not have need not fill the slots.
    configured("model.ffn_hidden_size=3")


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (
            ("model.num_moe_experts=3",),
            "model.num_moe_experts: 3 is less than parallel.tensor (4), and an expert cannot be"
            " split without parallel.expert_atoms."
            " Set parallel.tensor to 3 or less, or model.num_moe_experts to at least 4",
        ),
        (
            ("model.moe_router_topk=9",),
            "model.moe_router_topk: A token cannot be routed to 9 of 8 experts. Set"
            " model.num_moe_experts to 9 or more, or model.moe_router_topk to 8 or less",
        ),
        (("model.moe_router_topk=1",), "model.moe_router_topk: The softmax over a single expert"),
        (
            ("model.num_moe_experts=null", "model.moe_ffn_hidden_size=8"),
            "model.moe_ffn_hidden_size: The value 8 would be ignored, because the model is dense. "
            "Set",
        ),
    ],
)
def test_a_problem_names_the_setting_the_numbers_and_the_remedy(
    overrides: tuple[str, ...], expected: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        configured(*overrides)
    lines = str(caught.value).splitlines()[1:]
    assert len(lines) == 1
    assert lines[0].startswith(expected)


def test_a_loss_moves_the_lost_slots_experts_and_a_return_brings_them_back() -> None:
    job: JobShape = job_shape(configured("model.num_moe_experts=10"))
    assert job.counts.axes == (KV_GROUP, VOCAB_ROW, EXPERT)
    size = job.replicas * job.stages * job.tensor
    preferred = preferred_devices(job, [DeviceId(0, number) for number in range(size)])
    workers = {device: Member(device, 1) for device in preferred.values()}
    first = plan_generation(job, PlannerInput(1, workers, Answers(), {}, "node0:7", preferred))
    assert isinstance(first, Plan)
    lost = SlotRef(1, 2)
    session = Session(committed=3)
    answers = Answers(
        builders.answer(2, member, place.slot_ref, session, 1)
        for place, member in first.placement
        if place.slot_ref != lost
    )
    left = {member.device: member for member in answers.by_member}
    second = plan_generation(job, PlannerInput(2, left, answers, {1: first}, "node0:7", preferred))
    assert isinstance(second, Plan) and second.action is Action.REDUCE_TP
    home = first.layout.replica(1).shards.axis(EXPERT).home[lost.slot]
    moved = [move for move in second.moves_of(0).moves if move.axis == EXPERT]
    assert sorted(expert for m in moved for expert in range(m.atoms.start, m.atoms.stop)) == list(
        range(home.start, home.stop)
    )
    shards = second.layout.replica(1).shards
    held = [shards.local_atoms(EXPERT, slot) for slot in (0, 1, 3)]
    assert (sum(held), max(held) - min(held)) == (10, 1)
