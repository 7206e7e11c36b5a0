"""The data loaders of a multimodal (MIMO) job whose modules run on separate GPUs.

The training script builds each replica's data loader, so only the script knows which samples a
replica gets. After the job loses replicas, the remaining ranks take over their batches. A rank then
has the script build one loader for each original replica whose batches it needs. Snapshots store
each loader's read position under that replica's number.
"""

from __future__ import annotations

import copy
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from everstep.trainer.features.snapshots.training_state.external_loaders import ExternalLoaders

AsReplica = Mapping[int, Callable[[], AbstractContextManager[None]]]
"""For some of the job's original replicas, a context manager in which this rank appears to belong
to that replica."""


class DealtLoader:
    """An iterator that draws a rank's batches from the data loaders of several replicas.

    `replicas` is the job's original number of replicas. A step's batches are numbered round-robin,
    so batch `n` comes from `loaders[n % replicas]`. `next_step` returns the next step's number of
    batches per original replica, and the numbers of the batches that this rank runs.
    """

    def __init__(
        self,
        loaders: Mapping[int, Iterator[Any]],
        as_replica: AsReplica,
        replicas: int,
        next_step: Callable[[], tuple[int, list[int]]],
    ) -> None:
        self.loaders = {replica: SimpleNamespace(iterable=loaders[replica]) for replica in loaders}
        self.as_replica = as_replica
        self._replicas = replicas
        self._next_step = next_step
        self._rounds = 0
        self._due = deque[int]()
        self._read = Counter[int]()
        self._newest = dict[int, Any]()

    def __iter__(self) -> DealtLoader:
        return self

    def __next__(self) -> Any:
        if not self._due:
            self._rounds, due = self._next_step()
            self._due = deque(due)
            self._read = Counter()
        round_, replica = divmod(self._due.popleft(), self._replicas)
        self._read_up_to(round_ + 1, replica)
        # The batch may be returned again, and a script may remove entries from it.
        batch = copy.copy(self._newest[replica])
        for other in () if self._due else self.loaders:
            self._read_up_to(self._rounds, other)
        return batch

    def _read_up_to(self, rounds: int, replica: int) -> None:
        while self._read[replica] < rounds:
            with self.as_replica[replica]():
                self._newest[replica] = next(self.loaders[replica].iterable)
            self._read[replica] += 1


class ReplicaLoaders:
    """Saves and restores the read positions of a rank's data loaders in a MIMO job.

    Such a job uses this class instead of `ExternalLoaders`. `replica` is the rank's data-parallel
    index. To take over another replica's data loaders, a rank gets their read positions from the
    snapshot of its counterpart in that replica. The counterparts are the ranks whose model-parallel
    coordinates begin with `position`.
    """

    def __init__(self, position: str, replica: int) -> None:
        self.position = position
        self._replica = replica
        self._tracked: dict[int, ExternalLoaders] = {}
        self._loaded: dict[int, Any] | None = None
        self.values_of_others: Iterator[dict[str, Any]] = iter(())
        """The snapshot values of the ranks in other replicas, which are read only if needed."""

    @property
    def lacks_savable_position(self) -> bool:
        """Whether a snapshot would now lose a position that a checkpoint can keep."""
        return any(own.lacks_savable_position for own in self._tracked.values())

    def positions(self) -> dict[int, Any]:
        """Return the read positions of each replica's data loaders, for a snapshot."""
        return {replica: own.positions()["positions"] for replica, own in self._tracked.items()}

    def load(self, saved: dict[int, Any]) -> None:
        """Make the data loaders that are built next resume at the `saved` read positions."""
        self._loaded = dict(saved)

    def track(self, iterators: Any, *, is_external: bool) -> None:
        """Track Megatron's training, validation and test `iterators`, before their first read."""
        dealt = [getattr(iterator, "iterable", None) for iterator in iterators]
        if not isinstance(dealt[0], DealtLoader):
            self._track(self._replica, nullcontext(), iterators, is_external)
            return
        for replica, as_replica in dealt[0].as_replica.items():
            own = [loader and loader.loaders[replica] for loader in dealt]
            self._track(replica, as_replica(), own, is_external)

    def _track(
        self, replica: int, context: AbstractContextManager[None], iterators: Any, is_external: bool
    ) -> None:
        self._tracked[replica] = loaders = ExternalLoaders()
        positions = self._loaded_positions(replica) if iterators[0] is not None else []
        with context:
            loaders.load({"ranks": dist.get_world_size(), "positions": positions})
            loaders.track(iterators, is_external=is_external)

    def _loaded_positions(self, replica: int) -> list[Any]:
        if self._loaded is None:
            return []
        while replica not in self._loaded:
            self._loaded |= next(self.values_of_others)["loaders"]
        return list(self._loaded[replica])
