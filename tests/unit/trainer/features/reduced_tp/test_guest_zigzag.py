"""With context parallelism, padding changes no token's position, or else the degree is refused."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from threading import Barrier
from types import SimpleNamespace

import pytest
import torch
from torch.nn.functional import pad

from everstep.ntp.padded.padding import Sizes, padded
from everstep.trainer.features.reduced_tp.guest_model import limits
from everstep.trainer.features.reduced_tp.guest_model.zigzag import Zigzag

LLAMA = Sizes(tensor=8, heads=64, query_groups=8, ffn=28672, sequence=8192, context=2)


@pytest.mark.parametrize("context", [2, 3, 16])
@pytest.mark.parametrize(("tokens", "alignment"), [(1, 1), (5, 1), (512, 1), (128, 128)])
def test_a_padded_sequence_divides_into_chunks_and_aligned_shards(context, tokens, alignment):
    whole = replace(LLAMA, sequence=8 * context * tokens, context=context, alignment=alignment)
    for degree in range(1, 9):
        length = padded(whole, degree).sequence
        assert length % (2 * context) == length % (context * degree * alignment) == 0
        assert length >= whole.sequence if 8 % degree else length == whole.sequence


@pytest.mark.parametrize(
    ("ranks", "real", "length"), [(2, 36, 40), (2, 12, 16), (3, 24, 36), (16, 1024, 1344)]
)
def test_the_model_gets_the_split_of_the_padded_sequence(monkeypatch, ranks, real, length):
    sent, barrier = {}, Barrier(ranks, timeout=60)

    def all_to_all(group, tensor, taken, given):
        sent[group.rank()] = tensor.split(given)
        barrier.wait()
        parts = [sent[peer][group.rank()] for peer in range(ranks)]
        barrier.wait()
        assert [*map(len, parts)] == taken
        return torch.cat(parts)

    def part(sequences, rank):
        chunks = sequences.chunk(2 * ranks, dim=1)
        return torch.cat([chunks[rank], chunks[-1 - rank]], dim=1)

    def check(rank):
        zigzag = Zigzag(real, length, SimpleNamespace(rank=lambda: rank, size=lambda: ranks), "cpu")
        tokens = torch.arange(1, 2 * real + 1).view(2, real)
        moved = zigzag.to_model(part(tokens, rank))
        in_model = pad(moved, (0, length // ranks - zigzag.real_tokens))
        logits = zigzag.to_script(in_model[..., None].expand(-1, -1, 3))
        assert torch.equal(in_model, part(pad(tokens, (0, length - real)), rank))
        assert logits.is_contiguous() and torch.equal(logits[..., 2], part(tokens, rank))

    monkeypatch.setattr("megatron.core.tensor_parallel.all_to_all", all_to_all)
    with ThreadPoolExecutor(ranks) as pool:
        list(pool.map(check, range(ranks)))


@pytest.mark.parametrize("kind", [None, "p2p", ["p2p"]])
def test_the_default_communication_allows_any_degree(kind):
    flags = {"cp_comm_type": kind, "attention_cp_layout": "zigzag"}
    assert not any(limits.context_obstacles(flags, LLAMA, 6))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("cp_comm_type", ["p2p", "a2a"]),
        ("cp_comm_type", "a2a+p2p"),
        ("attention_cp_layout", "contiguous"),
        ("cp_partition_mode", "contiguous"),
        ("linear_cp_layout", "contiguous"),
        ("dataloader_inter_document_masking", True),
        ("position_embedding_type", "mrope"),
        ("mtp_num_layers", 1),
    ],
)
def test_a_form_that_cannot_be_padded_needs_a_dividing_degree(monkeypatch, name, value):
    monkeypatch.setattr(limits, "imported_version", lambda: (0, 19))
    (why,) = limits.context_obstacles({name: value}, LLAMA, 6)
    assert f"--{name.replace('_', '-')} " in why
    assert not any(limits.context_obstacles({name: value}, LLAMA, 4))
    assert not any(limits.context_obstacles({name: value}, replace(LLAMA, context=1), 6))
