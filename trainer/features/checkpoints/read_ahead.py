"""Reads what a node's ranks will load into the page cache, while they start.

A rank loads its state only after it has started CUDA and NCCL and built its model, but the plan
names that state much earlier. One process per node does the reading, and nothing waits for it or
hears of its errors. Where it cannot tell what the ranks will load, as after a change of the
parallel sizes, it reads nothing.

Reading ahead needs a distributed checkpoint or a snapshot, and a mount that uses the page cache,
which Lustre 2.17 does not for large reads. On Grace hosts, the node must also be able to keep the
pages out of GPU memory. Both were tested only on imitations.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from setproctitle import setproctitle, setthreadtitle

from everstep.elastic.checkpoint.last_load import LastLoad, read_last_load
from everstep.elastic.checkpoint.megatron_tracker import METADATA, folder_of
from everstep.elastic.checkpoint.paths import is_in_bucket
from everstep.elastic.linux import numa_nodes
from everstep.elastic.linux.storage_waits import READ_AHEAD
from everstep.elastic.linux.system_calls import is_cached
from everstep.elastic.snapshots import files, host_memory
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.config.parallel_sizes import parallel_sizes
from everstep.trainer.model.torch_records import read_records

STREAMS: Final = 16
"""The files that are read at once. A parallel file system is several times faster that way."""
BLOCK_BYTES: Final = 8 << 20

_DISTCP: Final = re.compile(r"__(\d+)_\d+\.distcp")


class Part(NamedTuple):
    """Some `ranges` of a file's bytes, in ascending order."""

    path: Path
    ranges: list[range]


class Peers(NamedTuple):
    """The ranks on other nodes that have the same weights as one of this node's ranks."""

    dense: set[int]
    experts: set[int]


def reads_for_node(assignment: RankContext) -> bool:
    """Return whether this rank's worker should call `read_ahead`. This does no I/O."""
    plan = assignment.megatron
    has_checkpoint = plan.restore is None and assignment.plan.checkpoint is not None
    config = assignment.config
    if assignment.guest or config.megatron.why_no_hooks or is_in_bucket(config.checkpoint.location):
        return False
    return bool(plan.folder or has_checkpoint) and assignment.rank == assignment.ranks_on_node[0]


def read_ahead(assignment: RankContext) -> None:
    """Read the state of the node's ranks, and ignore any error, which the load will meet again."""
    setproctitle(f"everstep {assignment.config.job} {assignment.spec.member} reader")
    # The threads that follow inherit it.
    setthreadtitle(READ_AHEAD)
    parts = _of_snapshot if assignment.megatron.folder else _of_checkpoint
    dangers: list[str] = []
    # Some drivers never evict the page cache from GPU memory. The threads inherit the policy.
    with suppress(Exception), numa_nodes.avoiding_gpu_memory(dangers.append):
        if not dangers:
            # The ranks are still growing, and pages that they push out would be read twice.
            read(parts(assignment), host_memory.room() // 2)


def read(parts: Iterable[Part], max_bytes: int) -> None:
    """Read the first `max_bytes` of `parts`, or stop early if the kernel does not keep them."""
    largest_kept = 0
    with ThreadPoolExecutor(STREAMS) as threads:
        for part in _limited(parts, max_bytes):
            block = max(part.ranges, key=len)[:BLOCK_BYTES]
            if len(block) > largest_kept:
                if not _stays_cached(part.path, block):
                    return
                largest_kept = len(block)
            threads.submit(_read_part, part)


def _limited(parts: Iterable[Part], left: int) -> Iterator[Part]:
    for path, ranges in parts:
        kept = []
        for each in ranges:
            if left > 0 and each:
                kept.append(each[:left])
                left -= len(each)
        if kept:
            yield Part(path, kept)
        if left <= 0:
            return


def _stays_cached(path: Path, block: range) -> bool:
    """Try one read. Many FUSE mounts bypass the page cache, or drop it at each `open`.

    Lustre 2.17 bypasses it for reads of 8 MiB or more. Smaller blocks would not help, since the
    load reads each tensor in one piece, and that version then ignores what is cached.
    """
    _read_part(Part(path, [block]))
    return is_cached(path, block[len(block) // 2])


def _read_part(part: Part) -> None:
    buffer = memoryview(bytearray(BLOCK_BYTES))
    with part.path.open("rb", buffering=0) as file:
        if numa_nodes.gpu_memory_nodes(numa_nodes.ROOT):
            # Lustre would read further ahead in kernel threads, which ignore our memory policy.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        for each in part.ranges:
            for offset in each[::BLOCK_BYTES]:
                os.preadv(file.fileno(), [buffer[: each.stop - offset]], offset)


def _whole(path: Path) -> Part:
    return Part(path, [range(0, path.stat().st_size)])


def _of_snapshot(assignment: RankContext) -> Iterator[Part]:
    """Yield the ranks' own files, since they get the rest from each other."""
    shards = files.shard_files(assignment.megatron.folder)
    if len(shards) == assignment.world_size:
        yield from (_whole(shards[rank]) for rank in assignment.ranks_on_node)


def _of_checkpoint(assignment: RankContext) -> Iterator[Part]:
    """Yield the files that the same ranks have written, and then their weights in other files."""
    config = assignment.config
    save = config.checkpoint.location
    step = assignment.plan.resume_step
    folder = folder_of(Path(save), step)
    non_persistent = config.megatron.load.own_non_persistent(save)
    if non_persistent and not folder.is_dir():
        folder = folder_of(Path(save, non_persistent), step)
    matches = (_DISTCP.fullmatch(path.name) for path in folder.iterdir())
    writers = {match[0]: int(match[1]) for match in matches if match}
    last = read_last_load(save)
    has_same_sizes = last is None or last.parallel_sizes in ({}, parallel_sizes(config))
    if not has_same_sizes or max(writers.values(), default=-1) + 1 != assignment.world_size:
        return
    own = sorted(name for name, rank in writers.items() if rank in assignment.ranks_on_node)
    yield from (_whole(folder / name) for name in own)
    if last is not None and last.reads_all_weights and not config.megatron.modules:
        yield from in_files_of_peers(folder, writers, _peers(assignment), last)


def _peers(assignment: RankContext) -> Peers:
    plan = assignment.plan
    group_size = assignment.config.megatron.replicas_together
    in_group = {replica: n % group_size for n, replica in enumerate(plan.full_tp_replicas)}
    places = {plan.rank_in_world(place): place for place, _ in plan.whole_placement}
    own = [places.pop(rank) for rank in assignment.ranks_on_node]
    dense = {(it.stage, it.slot) for it in own}
    experts = {(it.stage, it.slot, in_group[it.replica]) for it in own}
    return Peers(
        {rank for rank, it in places.items() if (it.stage, it.slot) in dense},
        {
            rank
            for rank, it in places.items()
            if (it.stage, it.slot, in_group[it.replica]) in experts
        },
    )


def in_files_of_peers(
    folder: Path, writers: Mapping[str, int], peers: Peers, last: LastLoad
) -> Iterator[Part]:
    """Yield the tensors that `peers` saved for all replicas. `writers` has each file's rank."""
    if not peers.dense:
        return
    by_file: defaultdict[str, list[range]] = defaultdict(list)
    for index, place in read_records(folder / METADATA).storage_data.items():
        is_tensor = getattr(index, "offset", None) is not None
        if not is_tensor or ("optimizer." in index.fqn and not last.reads_all_optimizer_state):
            continue
        holders = peers.experts if ".experts." in index.fqn else peers.dense
        if writers.get(place.relative_path) in holders:
            by_file[place.relative_path].append(range(place.offset, place.offset + place.length))
    for name, ranges in by_file.items():
        yield Part(folder / name, sorted(ranges, key=lambda each: each.start))
