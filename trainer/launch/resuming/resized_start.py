"""Starts from a checkpoint, which Megatron reshards, if the snapshot on disk no longer fits."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import msgspec

from everstep.elastic.checkpoint.last_load import LastLoad
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.checksums import Damaged
from everstep.elastic.snapshots.files import read_header, shard_files
from everstep.health.formatting import counted
from everstep.trainer.config.megatron import LoadConfig, is_same_folder
from everstep.trainer.config.parallel_sizes import parallel_sizes, unfollowed_changes
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.resuming.start import ANEW, NotResumable, StartingPoint
from everstep.trainer.script import code_archive


def changed_sizes(written: SnapshotId, last: LastLoad, config: RunConfig) -> str:
    """Describe the changes that a snapshot cannot follow, or return "". Raises OSError."""
    files = shard_files(written.folder_in(config.checkpoint.location))
    ranks = config.parallel.devices
    if len(files) not in (0, ranks) and _is_bound_to_rank(files[0]):
        return f"the world size from {len(files)} to {ranks}"
    return unfollowed_changes(last.parallel_sizes, parallel_sizes(config))


def is_guessed(config: RunConfig) -> bool:
    """Return whether the sizes come neither from a read of the script nor from its ranks."""
    return code_archive.is_guessed() and config.megatron.facts_from == "read"


def _is_bound_to_rank(first_shard: Path) -> bool:
    """Return whether a shard has no place in a replica, as with torch's FSDP2."""
    try:
        with first_shard.open("rb") as file:
            index = msgspec.msgpack.decode(file.read(read_header(file).index_size), type=dict)
    except (Damaged, FileNotFoundError, ValueError, msgspec.DecodeError):
        # The ranks report damage, and fall back by themselves.
        return False
    return index.get("position") == "rank 0"


def without_snapshot(
    found: StartingPoint, written: SnapshotId, changes: str, load: LoadConfig
) -> StartingPoint:
    """Have `found` set the newer snapshot aside. Raises NotResumable if it has no checkpoint."""
    reached = written.step + 1
    problem = f"The snapshot of iteration {reached} cannot follow the change of {changes}"
    remedy = "resume with the earlier sizes, and run `everstep stop --save` once the job trains"
    is_from_save = found.saved and is_same_folder(load.folder, found.save) and not load.renumbers
    if not (found.checkpoint or found.is_ordered or (is_from_save and found.iteration)):
        raise NotResumable(
            f"{problem}, and {found.save} has no checkpoint of this run. To get one, "
            f"{remedy}. {ANEW}"
        )
    note = (
        f"{problem}, so the job repeats {counted(reached - found.iteration, 'iteration')}. The "
        f"snapshot moves to {found.save}/{SKIPPED} when training begins. To lose nothing, stop "
        f"the job before that, {remedy}."
    )
    abandoned = max(reached + 1, found.abandoned)
    return replace(found, is_ordered=True, abandoned=abandoned, notes=(*found.notes, note))
