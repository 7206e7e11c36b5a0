"""Resumes a rank from a snapshot, and proves that the first step begins with that state.

The snapshot is loaded where Megatron would load a checkpoint, so the script sees a resume. The live
tensors must then have the checksums of the saved bytes, or the recovery is given up.

The script finds no checkpoint on disk, and may then initialize the model as in a new run. So the
state is checked once more before the first step, and loaded again if it has changed.

All ranks must call the methods together.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import torch
from torch import Tensor

from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.run_files.output import say
from everstep.elastic.snapshots.client import SnapshotReader
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import LayoutUnfit, StateChanged
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.snapshots import replica_states
from everstep.trainer.features.snapshots.own_state import (
    OwnState,
    Parts,
    is_of_optimizer,
    is_registered,
    take_parts,
)
from everstep.trainer.features.snapshots.shards.checksums import checksum_of, checksums
from everstep.trainer.features.snapshots.shards.restore import Restore
from everstep.trainer.features.snapshots.shards.snapshot_layout import Index
from everstep.trainer.features.snapshots.training_state.mimo_loaders import ReplicaLoaders
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.votes.votes import Votes

_GENERATORS: Final = "the GPU's generators"


@dataclass(frozen=True)
class _Saved:
    index: Index
    values: dict[str, Any]
    tensors: dict[str, Tensor]


class Resume:
    """A rank's way from the snapshot that its plan names to its first step."""

    def __init__(
        self, assignment: RankContext, votes: Votes, own: OwnState, interruption: Interruption
    ) -> None:
        self._interruption = interruption
        self._assignment = assignment
        self._votes = votes
        self._own = own
        self._is_update = assignment.megatron.trial is not None
        self._reader: SnapshotReader | None = None
        self._state: TrainingState
        self._loaded_into: object = None
        self._checksums: dict[str, int] = {}
        self._of_host_state: dict[str, int] = {}
        self.has_unlike_generators = False
        """Whether the snapshot's replicas, whose number has changed, had other random states."""

    def load_early(self, state: TrainingState) -> None:
        """Load the snapshot in place of a checkpoint, within the script's own wrappers.

        If these have yet to complete the model or the optimizer, they see only the counters.
        """
        self._state = state
        if not self._on_any_rank([] if state.fits(self._saved.values) else ["unfinished"]):
            self._load_once()
        state.load_progress(self._saved.values)

    def load(self, state: TrainingState) -> Index:
        """Load what the finished model still lacks, and return the index of this rank's shard."""
        self._state = state
        self._load_once()
        state.load_progress(self._saved.values)
        if isinstance(state.loaders, ReplicaLoaders):
            state.loaders.values_of_others = self._restore.values_at(state.loaders.position)
        return self._saved.index

    @property
    def values(self) -> dict[str, Any]:
        """The host-side state in this rank's shard."""
        return self._saved.values

    def confirm(self) -> None:
        """Make sure that the live state is still the snapshot's. Raises StateChanged."""
        if self._loaded_into is None:
            return
        self._load_own_state()
        # An update may mean to change hyperparameters, as it could in a resume under torchrun.
        of_host = [] if self._is_update else _differing(self._of_host_state, self._host_checksums())
        if changed := self._on_any_rank(self._changed_tensors() + of_host):
            self._repair(changed)
            if changed := self._on_any_rank(self._changed_tensors()):
                self._give_up(f"{changed} lacks the snapshot's checksum before the first step")

    def finish(self) -> None:
        """Confirm the state for the last time, as the first step is about to begin."""
        self.confirm()
        # The loop and the data loaders have read the counters, so it is too late to fix them.
        if changed := self._on_any_rank(self._state.changed_counters(self._saved.values)):
            self._give_up(f"the script changed {changed} before the first step")
        if (lost := self._on_any_rank(self._own.without_target())) and not self._is_update:
            self._give_up(f"{lost} cannot be loaded before the first step, which creates it")
        self._state.load_random_states()
        self._own.training_begins()
        del self._saved

    def close(self) -> None:
        """Close the connections to the agents. A rank may call this alone."""
        if self._reader is not None:
            self._reader.close()

    @cached_property
    def _restore(self) -> Restore:
        assignment = self._assignment
        self._reader = SnapshotReader(assignment.megatron, assignment.node, assignment.spec.token)
        self._interruption.then(self._reader.abort)
        return Restore(self._reader, assignment.rank, assignment.world_size)

    @cached_property
    def _saved(self) -> _Saved:
        index = self._restore.index_at(self._state.position)
        values, tensors = self._restore.values_of(index)
        self._own.resume_from(parts := take_parts(values, tensors))
        if self._restore.is_resized:
            self._compare_replicas(parts)
        return _Saved(index, values, tensors)

    def _load_once(self) -> None:
        if self._on_any_rank(["new"] if self._loaded_into != self._state.identity else []):
            with debug_log.timed("load the snapshot"):
                self._load()
            self._checksums = checksums(self._state.restored_tensors(self._saved.tensors))
            self._loaded_into = self._state.identity
        self._load_own_state()

    def _load(self) -> None:
        # Megatron 0.14 and 0.15 fill DDP's buffers on a stream for which nothing waits.
        torch.cuda.synchronize()
        self._state.load(self._saved.values, self._saved.tensors)
        differing = self._state.load_weights(self._restore, self._saved.tensors)
        if wrong := self._on_any_rank(differing):
            self._give_up(f"{wrong} differs from what was saved after the snapshot was loaded")
        self._of_host_state = self._host_checksums()

    def _load_own_state(self) -> None:
        # The ranks load the same parts, in case that takes collectives.
        outdated = self._own.outdated(self._state.additions)
        self._own.load(self._votes.cast("own state", outdated).result().flags)

    def _repair(self, changed: str) -> None:
        self._warn(
            f"The script changed {changed} after the snapshot was loaded, so it is loaded again. "
            "To save that time, initialize the model only if the iteration is 0."
        )
        self._load()

    def _changed_tensors(self) -> list[str]:
        # The script may have written on any stream.
        torch.cuda.synchronize()
        live = checksums(self._state.restored_tensors(self._saved.tensors))
        return _differing(self._checksums, live)

    def _host_checksums(self) -> dict[str, int]:
        held = self._state.restored_values(self._saved.values)
        return {name: checksum_of(value) for name, value in held.items()}

    def _compare_replicas(self, parts: Parts) -> None:
        """Look for state that differs between the snapshot's replicas, whose number has changed."""
        assignment = self._assignment
        saved = self._restore.share_of_values()
        held = ((at, take_parts(it, tensors) | _generators_in(it)) for at, it, tensors in saved)
        names = replica_states.differing(replica_states.share(self._votes, held))
        self.has_unlike_generators = _GENERATORS in names
        # Only this snapshot has the latest steps of a job that grows back.
        grows_back = assignment.has_all_replicas and not assignment.megatron.folder
        for name in (it for it in names if it != _GENERATORS):
            problem = f"{name} differs between the replicas, whose number has changed"
            _, tensors = parts.get(name, (None, []))
            is_sharded = is_of_optimizer(name) and any(it.numel() > 1 for it in tensors)
            if not is_sharded and (grows_back or not is_registered(name)):
                self._warn(f"Each rank continues with one replica's state, though {problem}.")
            elif assignment.has_all_replicas or assignment.config.megatron.is_trusted:
                self._give_up(problem)
            else:
                raise LayoutUnfit(f"{problem}; {replica_states.REMEDY}")

    def _on_any_rank(self, findings: list[str]) -> str:
        """Return the first finding of one of the ranks that have any, or ""."""
        return min(self._votes.cast("resume", findings[:1]).result().flags, default="")

    def _give_up(self, why: str) -> None:
        if not self._assignment.config.megatron.is_trusted:
            raise StateChanged(why)
        self._warn(f"The job continues as megatron.protection is trusted, although {why}.")

    def _warn(self, text: str) -> None:
        if self._assignment.rank == 0:
            say(f"WARNING: {text}")


def _generators_in(values: dict[str, Any]) -> Parts:
    return {_GENERATORS: (None, [values["random"]["cuda"], *values["random"]["tracker"].values()])}


def _differing(expected: dict[str, int], found: dict[str, int]) -> list[str]:
    return [name for name, checksum in expected.items() if found.get(name) != checksum]
