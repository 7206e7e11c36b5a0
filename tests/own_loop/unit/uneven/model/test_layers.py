"""The unsharded vocabulary layers, compared with torch.

Uneven shards of whole models are compared over real processes in tests/own_loop/gloo.
"""

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as functional
from builders import replica_layout

from benchmarks.lib.shapes import ModelShape, tensor_specs
from everstep.ntp.layout.atoms import KV_GROUP, MLP_COLUMN, USUAL_AXES, VOCAB_ROW
from everstep.ntp.layout.stages import Chunk
from everstep.ntp.uneven.model.definition import ModelNumerics, slot_config
from everstep.ntp.uneven.model.measure import FakeGroup
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.model.vocabulary import VocabularyCrossEntropy, local_numbers
from everstep.trainer.own_loop.model.provider import definition_of

WHOLE = Chunk(0, 1, has_embedding=True, has_output=True)
SHAPE = ModelShape(1, 8, 4, 4, 2, 11, 37, gated=True, bias=False, tied=False)


class Alone(dist.ProcessGroup):
    """A group of one whose all-reduce has nothing to do."""

    class Done:
        def wait(self) -> None:
            pass

    def rank(self) -> int:
        return 0

    def size(self) -> int:
        return 1

    def allreduce(self, _tensors: object, _options: object = None) -> Done:
        return self.Done()


def test_every_token_id_has_one_row() -> None:
    layout = replica_layout(SHAPE, 4, (0, 1, 3))
    found = torch.zeros(SHAPE.vocab, dtype=torch.long)
    for slot in layout.active:
        rows = local_numbers(layout.shards.owned(VOCAB_ROW, slot), SHAPE.vocab)
        mine = [
            token
            for piece in layout.shards.owned(VOCAB_ROW, slot)
            for token in range(piece.start, piece.stop)
        ]
        assert rows[mine].tolist() == list(range(len(mine)))
        found += rows >= 0
    assert found.tolist() == [1] * SHAPE.vocab


@pytest.mark.parametrize(
    ("dtype", "tolerance"), [(torch.float64, 1e-13), (torch.float32, 1e-6), (torch.bfloat16, 1e-2)]
)
def test_cross_entropy_is_torchs(dtype: torch.dtype, tolerance: float) -> None:
    generator = torch.Generator().manual_seed(1)
    logits = torch.randn(5, 3, 37, generator=generator, dtype=torch.float64) * 4 + 60
    targets = torch.randint(0, 37, (5, 3), generator=generator)
    weights = torch.rand(5, 3, generator=generator, dtype=torch.float64)
    ours = logits.to(dtype).requires_grad_()
    theirs = ours.detach().double().requires_grad_()
    losses = VocabularyCrossEntropy.apply(ours, targets, Alone(0, 1))
    assert losses.dtype is (torch.float32 if dtype is torch.bfloat16 else dtype)
    reference = functional.cross_entropy(theirs.flatten(0, 1), targets.flatten(), reduction="none")
    (losses.double() * weights).sum().backward()
    (reference * weights.flatten()).sum().backward()
    small = min(tolerance, 1e-5)
    torch.testing.assert_close(losses.double().flatten(), reference, rtol=small, atol=small)
    assert ours.grad is not None and theirs.grad is not None
    torch.testing.assert_close(ours.grad.double(), theirs.grad, rtol=tolerance, atol=tolerance)


def test_transformer_engine_keeps_megatrons_names() -> None:
    """megatron-core maps its own names to Transformer Engine's in checkpoints: so do we."""
    prepare()
    from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec

    renamed = get_gpt_layer_local_spec().submodules.sharded_state_dict_keys_map
    for spec in tensor_specs(SHAPE):
        expected = spec.name
        for apart, fused in renamed.items():
            expected = expected.replace(apart, fused)
        assert WHOLE.global_name(expected, tied=False) == spec.name


@pytest.mark.parametrize("active", [(0, 1, 3), (2,), (0, 1, 2, 3)])
def test_megatron_divides_the_sizes_back_to_the_slots_own(active: tuple[int, ...]) -> None:
    """Any layer that divides by the degree, Transformer Engine's too, builds the slot's shard."""
    prepare()
    layout = replica_layout(SHAPE, 4, active)
    numerics = ModelNumerics(torch.float32, sequence_parallel=True)
    for slot in active:
        local = {axis: layout.shards.local_atoms(axis, slot) for axis in USUAL_AXES}
        config = slot_config(
            definition_of(SHAPE.request),
            numerics,
            Slot.of(layout.shards, slot, FakeGroup(len(active))),
        )
        degree = config.tensor_model_parallel_size
        for size, atoms in (
            (config.ffn_hidden_size, local[MLP_COLUMN]),
            (config.num_query_groups, local[KV_GROUP]),
            (config.num_attention_heads, local[KV_GROUP]),
        ):
            assert (size // degree, size % degree) == (atoms, 0)
        assert config.sequence_parallel == (degree > 1)
