"""Converts between Megatron's configuration of nonuniform tensor parallelism and layouts.

This is a public API for users of Megatron. Nothing in everstep calls it, because a running job
plans its own layouts.

Megatron-LM (branch dev, `megatron/core/distributed/nonuniform_tp.py`) takes a `NonuniformTPConfig`
once, before training starts. It lists the inactive tensor-parallel ranks of each data-parallel
replica. This module keeps Megatron's names, and a *slot* is what Megatron calls a local TP rank. To
migrate, pass your config to `layout_from_config`:

    config = NonuniformTPConfig(
        tp_base=8, tp_spares=2, num_reduced_tp_dp_ranks=1, non_active_ranks_per_dp={0: [2, 5]}
    )
    counts = AtomCounts(kv_groups=8, mlp_columns=28672, vocab_rows=128256)
    layout = layout_from_config(config, counts, replicas=16)

To keep more GPUs working, pass the underlying faults to `layout_from_faults` instead:

    layout = layout_from_faults({0: [2, 5], 1: [1]}, counts, tp_base=8, replicas=16)

A config lists inactive slots, and a layout gives the owner of each atom (the smallest unit of
sharding). A config therefore becomes a layout by vacating the slots that it lists. Layouts can
express more than configs:

- *Several reduced degrees.* Megatron has only full replicas and replicas with `tp_spares` fewer
  slots. A replica that lost fewer GPUs must idle healthy ones until it matches the replica that
  lost the most (parity padding). In a layout, every replica has its own TP degree.
- *Any slot of any replica.* Megatron rebuilds the TP groups of the lowest `num_reduced_tp_dp_ranks`
  replicas, but not the data-parallel groups, which join equal ranks of all replicas. A gap in the
  middle therefore leaves a healthy rank waiting for a missing one. In a layout, each slot has a
  fixed base shard, and any slot may be vacant.
- *Uneven shards.* Megatron needs sizes that both degrees divide, and otherwise drops remainders or
  pairs shards of different sizes. In a layout, shards differ by at most one atom (see
  `ntp_splits`).

With pipeline or context parallelism, Megatron may list different slots for each stage, but builds
the groups of all stages from the list of stage 0. A layout has one set of slots for a whole
replica, so a slot that is inactive anywhere in a replica is vacated in all its stages.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from everstep.ntp.layout.atoms import AtomCounts
from everstep.ntp.layout.geometry import ParallelLayout, full_layout, reduced

Stage = tuple[int, int, int]
"""The (dp, cp, pp) ranks of one pipeline stage of a replica."""

RankKey = int | Stage
"""A DP rank, which stands for all pipeline stages of that replica, or one such stage."""

# A mapping is invariant in its keys, so each kind of dict that a caller may hold is spelled out.
SlotsByRank = (
    Mapping[int, Collection[int]]
    | Mapping[Stage, Collection[int]]
    | Mapping[RankKey, Collection[int]]
)
"""Lists of TP ranks (slots), by replica or by pipeline stage of a replica."""


@dataclass(frozen=True, slots=True)
class NonuniformTPConfig:
    """The inactive TP ranks (slots) of each replica, with Megatron's fields and defaults.

    Raises ValueError if no slot would be left, if a key or slot does not exist, or if an entry does
    not list exactly ``tp_spares`` slots, which Megatron assumes without checking.
    """

    tp_base: int = 8
    """The TP degree of a replica that has all of its GPUs."""
    tp_spares: int = 0
    """The number of inactive TP ranks in a reduced-TP replica."""
    num_reduced_tp_dp_ranks: int = 1
    """The number of replicas, from DP rank 0 up, whose last TP ranks are inactive. It is ignored
    unless `non_active_ranks_per_dp` is None or empty. Megatron expects it to agree with that map,
    but its default of 1 seldom does."""
    non_active_ranks_per_dp: SlotsByRank | None = None
    """The inactive TP ranks, by DP rank or by (dp, cp, pp). If both keys match a pipeline stage,
    the tuple takes precedence. The map is stored as a copy with sorted tuples."""

    def __post_init__(self) -> None:
        _check_degrees(self.tp_base, self.tp_spares)
        if self.num_reduced_tp_dp_ranks < 0:
            raise ValueError(
                f"num_reduced_tp_dp_ranks is {self.num_reduced_tp_dp_ranks}, but must not be "
                "negative. Use 0 if no replica is reduced."
            )
        if self.non_active_ranks_per_dp is None:
            return
        entries = _checked(self.non_active_ranks_per_dp, self.tp_base)
        for key, slots in entries.items():
            if len(slots) != self.tp_spares:
                raise ValueError(
                    f"non_active_ranks_per_dp[{key}] lists {len(slots)} TP ranks {slots}, but "
                    f"tp_spares is {self.tp_spares}. Pad it with "
                    "compute_uniform_tp_spares_with_parity, or use layout_from_faults, which keeps "
                    "every healthy GPU."
                )
        object.__setattr__(self, "non_active_ranks_per_dp", entries)


def compute_uniform_tp_spares_with_parity(
    faulty_gpu_map: SlotsByRank, tp_base: int
) -> tuple[int, dict[RankKey, list[int]]]:
    """Return Megatron's (tp_spares, non_active_ranks_per_dp) for a map of faulty TP slots.

    The entry with the most faults sets `tp_spares`. The other entries give up healthy slots,
    highest first, until they match. A slot that is listed twice is one fault, although Megatron
    counts it twice. Only Megatron needs this padding: `layout_from_faults` takes the same map and
    pads nothing. Raises ValueError if a slot does not exist or an entry has no healthy slot.
    """
    faulty = _checked(faulty_gpu_map, tp_base)
    tp_spares = max(map(len, faulty.values()), default=0)
    _check_degrees(tp_base, tp_spares)
    non_active: dict[RankKey, list[int]] = {}
    for key, slots in faulty.items():
        healthy = [slot for slot in range(tp_base) if slot not in slots]
        kept = tp_base - tp_spares
        non_active[key] = sorted((*slots, *healthy[kept:]))
    return tp_spares, non_active


def get_active_ranks_for_dp(
    dp_rank: int, tp_base: int, config: NonuniformTPConfig, cp_rank: int = 0, pp_rank: int = 0
) -> list[int]:
    """Return the active TP slots of one stage of a replica, in ascending order.

    A replica or stage that the config does not reduce has all its slots. Megatron's function would
    drop the last slots there too, so it must not be called for such a replica. Raises ValueError if
    `tp_base` differs from the config's.
    """
    if tp_base != config.tp_base:
        raise ValueError(
            f"tp_base is {tp_base}, but the config has {config.tp_base}. Pass the config's value."
        )
    entries = _entries(config)
    non_active = entries.get((dp_rank, cp_rank, pp_rank), entries.get(dp_rank, ()))
    return [slot for slot in range(tp_base) if slot not in non_active]


def ntp_splits(
    num_shards: int, local_extent: int, tp_base: int, tp_spares: int
) -> tuple[list[list[int]], list[list[int]]]:
    """Return (send_splits, recv_splits) that move a full-TP replica's gradients to its first slots.

    ``send_splits[i][j]`` is the extent along the partition dimension that slot i sends to slot j,
    and ``recv_splits[j][i]`` is the same number. Only the last `tp_spares` slots send, and only the
    others receive. ``num_shards`` is the global number of sharding units (atoms). ``local_extent``
    is the extent of slot 0, which has ceil(num_shards / tp_base) atoms. An atom's extent need not
    be contiguous: one column of a fused gate/up weight counts as 2.

    As in everstep's layouts, the shards differ by at most one atom both before and after the
    exchange, and the lower slots have the larger ones. Every atom of a sending slot goes to one
    receiver. Atoms are assigned round-robin, as in Megatron, so the two agree for all sizes that
    both degrees divide. For other sizes Megatron drops the remainder, produces totals that differ
    from the shards of a reduced-TP replica, or raises IndexError.

    Raises ValueError if there are fewer shards than slots, or if `local_extent` would split an
    atom, where Megatron would round and lose elements.
    """
    _check_degrees(tp_base, tp_spares)
    if num_shards < tp_base:
        raise ValueError(
            f"{num_shards} shards cannot fill {tp_base} TP ranks. Lower tp_base to {num_shards}."
        )
    share, bigger = divmod(num_shards, tp_base)
    largest = share + (bigger > 0)
    atom_extent, rest = divmod(local_extent, largest)
    if rest or atom_extent < 1:
        raise ValueError(
            f"local_extent {local_extent} is not a positive multiple of the {largest} shards of TP "
            f"rank 0 ({num_shards} shards over {tp_base} ranks). Pass the extent of whole shards."
        )
    cores = tp_base - tp_spares
    send = [[0] * tp_base for _ in range(tp_base)]
    # The larger base shards count as if the lowest slots had already been dealt one more atom.
    # Continuing from there keeps the totals within one atom of each other.
    turn = min(bigger, cores)
    for slot in range(cores, tp_base):
        atoms = share + (slot < bigger)
        rounds, extra = divmod(atoms, cores)
        for core in range(cores):
            send[slot][core] = (rounds + ((core - turn) % cores < extra)) * atom_extent
        turn += atoms
    return send, [list(column) for column in zip(*send, strict=True)]


def layout_from_config(
    config: NonuniformTPConfig, counts: AtomCounts, replicas: int
) -> ParallelLayout:
    """Convert Megatron's NonuniformTPConfig to a parallel layout of `replicas` replicas.

    A TP rank that is inactive in one pipeline stage is removed from all stages of its replica. If
    the stages list different ranks, the replica's TP degree is therefore below `tp_base -
    tp_spares`. Raises ValueError if the config reduces a replica that does not exist, a replica has
    no TP rank left, or the model has fewer sharding units of some kind, such as KV groups, than TP
    ranks.
    """
    vacant = _by_replica(_entries(config))
    for number, slots in vacant.items():
        if len(slots) == config.tp_base:
            raise ValueError(
                f"Each of the {config.tp_base} TP ranks of replica {number} is inactive in one of "
                "its stages. Swap GPUs until one rank is active in all stages, or drop the replica."
            )
    return _layout(vacant, counts, config.tp_base, replicas)


def layout_from_faults(
    faulty_gpu_map: SlotsByRank, counts: AtomCounts, tp_base: int, replicas: int
) -> ParallelLayout:
    """Return a parallel layout in which each replica runs on all of its healthy TP ranks.

    `faulty_gpu_map` is the map that `compute_uniform_tp_spares_with_parity` takes, but here no
    healthy rank is idled to equalize the TP degrees. A TP rank that is faulty in one pipeline stage
    is removed from all stages of its replica. A replica without a healthy rank is dropped. Raises
    ValueError if a fault's rank or replica does not exist, no replica remains, or the model has
    fewer sharding units of some kind, such as KV groups, than TP ranks.
    """
    return _layout(_by_replica(_checked(faulty_gpu_map, tp_base)), counts, tp_base, replicas)


def config_from_layout(layout: ParallelLayout) -> NonuniformTPConfig:
    """Return the config whose inactive TP slots are the layout's vacant slots.

    The map has plain DP ranks as keys, since a slot is vacant in all stages. A config does not
    record which slot adopted which sharding units (atoms). Raises ValueError for layouts that
    Megatron cannot express: several reduced degrees, reduced replicas that are not the lowest, or
    missing replicas. Megatron can express inactive slots other than the last, but its data-parallel
    groups do not account for them (see the module docstring).
    """
    base = layout.tp_base
    numbers = [replica.replica for replica in layout.replicas]
    if numbers != list(range(len(numbers))):
        raise ValueError(
            f"The layout has replicas {numbers}, but Megatron allows no gaps. Number them "
            f"0..{len(numbers) - 1}."
        )
    smaller = [replica for replica in layout.replicas if replica.degree < base]
    if not smaller:
        return NonuniformTPConfig(tp_base=base)
    degrees = sorted({replica.degree for replica in smaller})
    if len(degrees) > 1:
        raise ValueError(
            f"Replicas are reduced to TP degrees {degrees} of {base}, but Megatron supports only "
            f"one reduced degree. Vacate slots until all reduced replicas have degree {degrees[0]}."
        )
    reduced_numbers = [replica.replica for replica in smaller]
    if reduced_numbers != list(range(len(reduced_numbers))):
        raise ValueError(
            f"Replicas {reduced_numbers} are reduced, but Megatron reduces only the lowest ones. "
            f"Renumber the replicas so that these are 0..{len(reduced_numbers) - 1}."
        )
    return NonuniformTPConfig(
        tp_base=base,
        tp_spares=base - degrees[0],
        num_reduced_tp_dp_ranks=len(smaller),
        non_active_ranks_per_dp={
            replica.replica: [slot for slot in range(base) if slot not in replica.active]
            for replica in smaller
        },
    )


def _check_degrees(tp_base: int, tp_spares: int) -> None:
    if not 0 <= tp_spares < tp_base:
        raise ValueError(
            f"tp_spares is {tp_spares}, which is negative or leaves no TP rank with tp_base "
            f"{tp_base}. Use 0 to {max(tp_base, 1) - 1}, and drop any replica without a healthy "
            "GPU."
        )


def _checked(slots_by_rank: SlotsByRank, tp_base: int) -> dict[RankKey, tuple[int, ...]]:
    """Return the map of inactive TP ranks, sorted and without duplicates, after validating it."""
    entries: dict[RankKey, tuple[int, ...]] = {}
    for key, slots in slots_by_rank.items():
        ranks = key if isinstance(key, tuple) else (key,)
        if len(ranks) not in (1, 3) or min(ranks) < 0:
            raise ValueError(
                f"The key {key} must be a DP rank or (dp, cp, pp), without negative numbers."
            )
        entries[key] = tuple(sorted(set(slots)))
        if unknown := set(slots) - set(range(tp_base)):
            raise ValueError(
                f"The entry {key} lists TP ranks {sorted(unknown)}, but with tp_base {tp_base} the "
                f"ranks are 0..{tp_base - 1}. Count them within the TP group."
            )
    return entries


def _entries(config: NonuniformTPConfig) -> dict[RankKey, tuple[int, ...]]:
    """Return the inactive TP ranks of each replica that a NonuniformTPConfig reduces.

    If the config lists none, they are the last `tp_spares` ranks of each reduced replica.
    """
    if config.non_active_ranks_per_dp:
        return _checked(config.non_active_ranks_per_dp, config.tp_base)
    if config.tp_spares == 0:
        return {}
    last = tuple(range(config.tp_base - config.tp_spares, config.tp_base))
    return dict.fromkeys(range(config.num_reduced_tp_dp_ranks), last)


def _by_replica(entries: Mapping[RankKey, tuple[int, ...]]) -> dict[int, set[int]]:
    """Return the TP ranks of each replica that are inactive in any of its stages."""
    vacant: dict[int, set[int]] = {}
    for key, slots in entries.items():
        vacant.setdefault(key[0] if isinstance(key, tuple) else key, set()).update(slots)
    return vacant


def _layout(
    vacant: Mapping[int, set[int]], counts: AtomCounts, tp_base: int, replicas: int
) -> ParallelLayout:
    if unknown := sorted(number for number in vacant if number >= replicas):
        raise ValueError(
            f"Replicas {unknown} have inactive TP ranks, but there are only {replicas} replicas, "
            "numbered from 0. Increase replicas, or remove these entries."
        )
    full = full_layout(counts, tp_base, replicas)
    active = {
        number: tuple(slot for slot in range(tp_base) if slot not in vacant.get(number, ()))
        for number in range(replicas)
    }
    if not any(active.values()):
        raise ValueError(f"None of the {replicas} replicas has a healthy GPU, so no layout exists.")
    return replace(
        full,
        replicas=tuple(
            reduced(replica, active[replica.replica])
            for replica in full.replicas
            if active[replica.replica]
        ),
    )
