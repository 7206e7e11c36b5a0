"""Stores the positions of external data loaders, such as Energon's, in snapshots.

Megatron's own loaders start at the number of consumed samples. An external loader has a state
instead, which also covers what it has prefetched. Getting that state may wait for the loader's
workers, so it is fetched only every `READS_PER_STATE` microbatches. A recovery restores the last
state, and then reads and discards the microbatches that followed it. A rerun replays Megatron's own
copies of the microbatches, and reads nothing.
"""

from __future__ import annotations

import inspect
import io
import random
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from everstep.elastic.run_files.output import say
from everstep.trainer.features.snapshots.shards.plain_values import from_plain, to_plain
from everstep.trainer.features.snapshots.training_state.plain_loaders import with_position

READS_PER_STATE: Final = 64
"""The number of microbatches between two saves of a loader's state. It must exceed the number of
loader workers, because Energon's state is wrong after a restore until each worker has delivered a
batch."""
_METHODS: Final = (
    ("save_state", "restore_state"),
    ("save_state", "load_state"),
    ("state_dict", "load_state_dict"),
)
_INNER_METHODS: Final = (("save_state_rank", "restore_state_rank"), _METHODS[-1])
"""The state methods of Energon's and torchdata's loaders, which a script wraps in an iterator."""
_CONSEQUENCE: Final = (
    "After a recovery, the loader starts wherever the script puts it, as after a resume under "
    "torchrun, so samples may be repeated or skipped."
)

Position = tuple[Tensor | None, int]
"""A loader's state as `torch.save` writes it, and the number of microbatches read since then."""


class _Methods(NamedTuple):
    save: Callable[[], Any]
    restore: Callable[[Any], Any]


class ExternalLoaders:
    """This rank's external data loaders that can save their state, in order of creation."""

    def __init__(self) -> None:
        self._tracked: dict[int, _Tracked] = {}
        self._loaded: list[Position] = []
        self._loaded_ranks = 0
        self._savable: list[Any] = []
        """The training iterators whose state Megatron can write to a checkpoint."""
        self._external: list[Any] = []
        """The training iterators that do not start at the number of consumed samples."""

    @property
    def can_restore(self) -> bool:
        """Whether each such loader has a state, which need not be all that decides its samples."""
        return all(isinstance(it, _Tracked) and it.has_state for it in self._external)

    @property
    def lacks_savable_position(self) -> bool:
        """Whether a snapshot would now lose a position that a checkpoint can keep."""
        tracked = (self._tracked.get(id(iterable)) for iterable in self._savable)
        return not all(loader and loader.has_state for loader in tracked)

    def positions(self) -> dict[str, Any]:
        """Return each data loader's read position for a snapshot, without calling the loaders."""
        positions = [loader.position for loader in self._tracked.values()]
        return {"ranks": torch.distributed.get_world_size(), "positions": positions}

    def load(self, saved: dict[str, Any]) -> None:
        """Make the data loaders that are built next resume at the `saved` read positions."""
        self._loaded = list(saved["positions"])
        self._loaded_ranks = saved["ranks"]

    def track(self, iterators: Any, *, is_external: bool) -> None:
        """Track Megatron's training, validation and test `iterators`, before their first read."""
        training = (iterator.iterable for iterator in _flat(iterators[0]))
        self._savable += [iterable for iterable in training if hasattr(iterable, "save_state")]
        for iterator in _flat(iterators):
            iterable = iterator.iterable
            own = with_position(iterable) if is_external else iterable
            if id(iterable) not in self._tracked and (methods := _methods_of(own)):
                self._tracked[id(iterable)] = tracked = _Tracked(own, methods)
                if self._loaded:
                    self._restore(tracked, self._loaded.pop(0))
            iterator.iterable = self._tracked.get(id(iterable), iterable)
        if is_external:
            self._external += [train.iterable for train in _flat(iterators[0])]
        # The modules of a MIMO model have loaders of their own, on the first and the last ranks.
        speaks = torch.distributed.get_rank() in (0, torch.distributed.get_world_size() - 1)
        if not self.can_restore and speaks:
            _warn(
                "The external data loader has no state that everstep can restore. Give its "
                f"iterator the methods save_state() and restore_state(state). {_CONSEQUENCE}"
            )

    def _restore(self, tracked: _Tracked, position: Position) -> None:
        is_own = self._loaded_ranks == torch.distributed.get_world_size()
        if is_own or getattr(tracked, "is_save_state_rank_independent", False):
            tracked.restore(*position)
        else:
            _warn(
                f"The data loader's state was saved with {self._loaded_ranks} ranks, and does not "
                f"fit the current number of ranks. {_CONSEQUENCE}"
            )


def warn_of_checkpoint(iteration: int) -> None:
    """Warn that the loaded checkpoint lacks the state of the job's external data loader."""
    if torch.distributed.get_rank() == 0:
        _warn(
            f"The checkpoint of iteration {iteration} has no position of the external data loader, "
            f"unless the script saves that itself (see --dataloader-save). {_CONSEQUENCE}"
        )


class _Tracked:
    """A proxy for a script's data iterator, which counts its microbatches and saves its state."""

    def __init__(self, iterable: Any, methods: _Methods) -> None:
        self.__wrapped__ = iterable
        self._methods: _Methods | None = methods
        self.position: Position = (None, 0)

    @property
    def has_state(self) -> bool:
        return self._methods is not None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __iter__(self) -> _Tracked:
        return self

    def __next__(self) -> Any:
        state, reads = self.position
        if state is None or reads >= READS_PER_STATE:
            state = self._state()
            reads = 0
        batch = next(self.__wrapped__)
        # Energon has no state before its first microbatch.
        self.position = (self._state(), 0) if state is None else (state, reads + 1)
        return batch

    def restore(self, state: Tensor | None, reads: int) -> None:
        if state is None or self._methods is None:
            return
        saved = torch.load(io.BytesIO(state.numpy().tobytes()), weights_only=True)
        own, python, numpy, of_torch = from_plain(saved)
        if self._methods.restore(own) is False:
            _warn(f"The data loader does not begin with the same batch as before. {_CONSEQUENCE}")
            return
        # A loader without workers may shuffle with the generators of the process.
        random.setstate(python)
        np.random.set_state(numpy)
        torch.set_rng_state(of_torch)
        for _ in range(reads):
            next(self.__wrapped__)
        self.position = state, reads

    def _state(self) -> Tensor | None:
        try:
            if self._methods is None or (own := self._methods.save()) is None:
                return None
            plain = to_plain([own, random.getstate(), np.random.get_state(), torch.get_rng_state()])
        # torchrun never asks for this state, so an error here must not stop the job.
        except Exception as error:
            _warn(f"The data loader's state cannot be saved: {error!r}. {_CONSEQUENCE}")
            self._methods = None
            return None
        torch.save(plain, file := io.BytesIO())
        return torch.frombuffer(file.getbuffer(), dtype=torch.uint8)


def _methods_of(iterable: Any) -> _Methods | None:
    """Return the methods that save and restore a data iterator's state, or None if it lacks them.

    The iterators in Megatron's scripts have only `save_state`. Their state is restored through the
    loader in their attribute `_dataloader`.
    """
    for save, restore in _METHODS:
        if hasattr(iterable, save) and hasattr(iterable, restore):
            return _Methods(getattr(iterable, save), getattr(iterable, restore))
    inner = [getattr(iterable, "_dataloader", None)]
    if inspect.isgenerator(iterable) and inspect.getgeneratorstate(iterable) == "GEN_CREATED":
        inner = list(inspect.getgeneratorlocals(iterable).values())
    found = [
        _Methods(getattr(iterable, "save_state", getattr(loader, save)), getattr(loader, restore))
        for loader in inner
        for save, restore in _INNER_METHODS
        if hasattr(loader, restore) and not _has_started(loader)
    ]
    # A generator that mixes several loaders has a state of its own.
    return found[0] if len(found) == 1 else None


def _has_started(loader: Any) -> bool:
    """Return whether a data loader has already created its iterator.

    Energon and torchdata apply a restored state only to iterators that are created afterward.
    """
    return getattr(loader, "_has_workers", False) or getattr(loader, "_iterator", None) is not None


def _flat(iterators: Any) -> Iterator[Any]:
    if isinstance(iterators, list | tuple):
        yield from (iterator for nested in iterators for iterator in _flat(nested))
    elif iterators is not None:
        yield iterators


def _warn(text: str) -> None:
    say(f"WARNING: {text}")
