"""Pads the sizes of a model so that Megatron can divide it evenly among any number of ranks. Pure.

A *guest* is what remains of a replica or an expert-parallel group after a
failure. It builds Megatron's own model at a lower TP degree, with sizes that are rounded up to
multiples of that degree. The padding comes last in each dimension, has zero weights, and changes no
result. The rank with the most real work determines the step time and the memory needed, so padding
costs no more than uneven shards would.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import gcd, lcm

ALIGNMENT = 32
"""Matmuls are fastest when the number of columns is a multiple of this."""


@dataclass(frozen=True, slots=True)
class Sizes:
    """The model sizes that Megatron divides among the ranks of a stage, and the parallel sizes.

    A size is 0 if the model has no such part.
    """

    tensor: int
    heads: int
    query_groups: int
    """The number of KV groups. With multi-latent attention, it equals `heads`."""
    ffn: int
    """The hidden size of a dense MLP."""
    sequence: int = 0
    """The sequence length that sequence parallelism divides."""
    experts: int = 0
    expert_ffn: int = 0
    """The hidden size of an expert."""
    shared_ffn: int = 0
    """The hidden size of the shared experts."""
    expert_parallel: int = 1
    expert_tensor: int = 1
    alignment: int = 1
    """The multiple that FP8 needs in each rank's MLP columns and tokens, whatever it costs."""
    context: int = 1
    """The context-parallel size. It divides the `sequence` before sequence parallelism does."""


def padded(whole: Sizes, degree: int, replicas: int = 1) -> Sizes:
    """Return the model's sizes, padded so that Megatron can shard them at the TP degree `degree`.

    `replicas` is the number of reduced-TP replicas that divide the experts among themselves.
    """
    copies = key_copies(whole, degree)
    groups = _round_up(whole.query_groups * copies, degree)
    # At the full TP degree, Megatron itself splits the query groups if there are too few.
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
        ffn=_aligned(whole.ffn, whole.tensor, degree, whole.alignment),
        sequence=_padded_sequence(whole, degree),
        experts=_round_up(whole.experts, expert_parallel),
        expert_ffn=_aligned(whole.expert_ffn, whole.expert_tensor, expert_tensor, whole.alignment),
        shared_ffn=_aligned(whole.shared_ffn, whole.tensor, degree, whole.alignment),
        expert_parallel=expert_parallel,
        expert_tensor=expert_tensor,
    )


def padded_vocabulary(rows: int, tensor: int, degree: int) -> int:
    """Return a reduced-TP guest replica's padded vocabulary size.

    `rows` is the vocabulary size of the replicas that run at the full TP degree `tensor`.
    """
    return _aligned(rows, tensor, degree)


def key_copies(whole: Sizes, degree: int) -> int:
    """Return the factor by which a reduced-TP replica multiplies its number of GQA query groups.

    Each group is split into that many smaller ones, which have copies of its keys and values.
    Without the split, eight groups on seven ranks would give one rank two groups, and double the
    time of attention.
    """
    heads = whole.heads // whole.query_groups

    def work(copies: int) -> int:
        # A query head has two projections and its scores. A group adds two projections.
        return -(-whole.query_groups * copies // degree) * (3 * heads // copies + 2)

    choices = [copies for copies in range(1, heads + 1) if heads % copies == 0]
    return 1 if degree == whole.tensor else min(choices, key=work)


def _padded_sequence(whole: Sizes, degree: int) -> int:
    # A context-parallel rank has two chunks of equal length.
    needed = lcm(whole.alignment, 2 if whole.context > 1 else 1)
    return whole.context * _aligned(whole.sequence // whole.context, whole.tensor, degree, needed)


def _aligned(size: int, parts_before: int, parts: int, needed: int = 1) -> int:
    """Round the model dimension `size` up so that it divides into `parts` equal shards.

    `parts_before` is the number of shards before a failure. The new shard size keeps the
    power-of-two alignment of the old one, as far as that needs little padding. If the shards
    are cut anew, it is also a multiple of `needed`.
    """
    if size % parts == 0 and parts_before % parts == 0:
        return size
    part = size // parts_before
    # At most an eighth of a shard, but at least 2: Megatron warms SwiGLU up on half its columns.
    affordable = max(2, 1 << (part // 16).bit_length())
    return _round_up(size, parts * lcm(needed, gcd(ALIGNMENT, part, affordable)))


def _round_up(size: int, multiple: int) -> int:
    return -(-size // multiple) * multiple
