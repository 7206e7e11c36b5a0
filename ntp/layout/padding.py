"""The sizes of a model that Megatron can divide evenly among any number of ranks.

Pure. A *guest* is what is left of a replica, or of an expert-parallel group, under Megatron's own
loop. It builds Megatron's own model at a lower degree, with sizes that are rounded up to multiples
of that degree. What is added comes last in each dimension, has weights of zero, and changes no
result. The rank with the most real work decides the time of a step and the memory that is needed,
so padding costs no more than uneven shards would.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import gcd

ALIGNMENT = 32
"""Matrix multiplications are fastest, and FP8 is possible, with multiples of so many columns."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """What Megatron divides among the ranks of a pipeline stage, and its parallel sizes.

    `ffn`, `expert_ffn` and `shared_ffn` are the hidden sizes of a dense MLP, of an expert and of
    the shared experts. `sequence` is the length that sequence parallelism divides. Each is 0 where
    the model has none. With multi-latent attention, `query_groups` equals `heads`.
    """

    tensor: int
    heads: int
    query_groups: int
    ffn: int
    sequence: int = 0
    experts: int = 0
    expert_ffn: int = 0
    shared_ffn: int = 0
    expert_parallel: int = 1
    expert_tensor: int = 1


def padded(whole: Sizes, degree: int, replicas: int = 1) -> Sizes:
    """The sizes of a guest whose `replicas` have the tensor-parallel `degree`."""
    copies = key_copies(whole, degree)
    groups = _round_up(whole.query_groups * copies, degree)
    # With as many ranks as before, Megatron itself cuts the query groups that are too few.
    groups = whole.query_groups if degree == whole.tensor else groups
    ranks = degree * replicas
    follows_tensor = whole.expert_tensor == whole.tensor
    expert_tensor = degree if follows_tensor else gcd(whole.expert_tensor, ranks)
    if expert_tensor == ranks != degree:
        # Without expert parallelism, Megatron reduces experts over the dense layers' replicas.
        expert_tensor = 1
    expert_parallel = ranks // expert_tensor if whole.expert_parallel > 1 else 1
    return replace(
        whole,
        tensor=degree,
        heads=groups * whole.heads // (whole.query_groups * copies),
        query_groups=groups,
        ffn=_aligned(whole.ffn, whole.tensor, degree),
        sequence=_aligned(whole.sequence, whole.tensor, degree),
        experts=_round_up(whole.experts, expert_parallel),
        expert_ffn=_aligned(whole.expert_ffn, whole.expert_tensor, expert_tensor),
        shared_ffn=_aligned(whole.shared_ffn, whole.tensor, degree),
        expert_parallel=expert_parallel,
        expert_tensor=expert_tensor,
    )


def padded_vocabulary(rows: int, tensor: int, degree: int) -> int:
    """The rows of a guest's embedding, if whole replicas of the degree `tensor` have so many."""
    return _aligned(rows, tensor, degree)


def key_copies(whole: Sizes, degree: int) -> int:
    """Into how many query groups a guest splits each one, with a copy of its keys and values.

    Eight groups on seven ranks would give one rank two, and double the time of attention.
    """
    heads = whole.heads // whole.query_groups

    def work(copies: int) -> int:
        # A query head has two projections and its scores. A group adds two projections.
        return -(-whole.query_groups * copies // degree) * (3 * heads // copies + 2)

    choices = [copies for copies in range(1, heads + 1) if heads % copies == 0]
    return 1 if degree == whole.tensor else min(choices, key=work)


def _aligned(size: int, parts_before: int, parts: int) -> int:
    """`size` for so many `parts`, which are as well aligned as before if that costs little."""
    if size % parts == 0 and parts_before % parts == 0:
        return size
    part = size // parts_before
    # At most an eighth of a part, but 2 at least: Megatron warms SwiGLU up on half of its columns.
    affordable = max(2, 1 << (part // 16).bit_length())
    return _round_up(size, parts * gcd(ALIGNMENT, part, affordable))


def _round_up(size: int, multiple: int) -> int:
    return -(-size // multiple) * multiple
