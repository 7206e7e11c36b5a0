"""The two functions of the other training loops that Bridge's MIMO loop lacks.

That loop names its schedule directly, and has the script build plain iterators. `MimoLoop` sends
both calls through here, where `BridgeMimo` tells the features to hook them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import wraps
from typing import Any

from everstep.trainer.hooks.wrapping import Call

_schedule: ContextVar[Call] = ContextVar("the loop's call of its schedule")


def run_schedule(call: Call) -> Any:
    """Make the loop's `call` of its schedule as if it had looked the schedule up."""
    token = _schedule.set(call)
    try:
        return get_forward_backward_func()(**call.arguments)
    finally:
        _schedule.reset(token)


def get_forward_backward_func() -> Callable[..., Any]:
    """Return a function that continues the call in `run_schedule`."""

    def schedule(**kwargs: Any) -> Any:
        call = _schedule.get()
        call.arguments = kwargs
        return call()

    return schedule


def with_hooks(build: Callable[..., Sequence[Any]]) -> Callable[..., list[Any]]:
    """Return the script's `build_data_iterators_fn`, with iterators whose reads everstep sees."""

    # Bridge looks for `train_state` in the signature.
    @wraps(build)
    def hooked(*args: Any, **kwargs: Any) -> list[Any]:
        own: list[Any] = []

        def build_own() -> list[Any]:
            own.extend(build(*args, **kwargs))
            return own

        pairs = zip(build_train_valid_test_data_iterators(build_own), own, strict=True)
        return [
            it if reader is None or reader is it else _Proxy(it, reader) for reader, it in pairs
        ]

    return hooked


def build_train_valid_test_data_iterators(build: Callable[[], list[Any]]) -> list[Any]:
    """Return a RerunDataIterator for each iterator from `build`, and None for anything else."""
    from megatron.core.rerun_state_machine import RerunDataIterator

    def reader_of(own: Any) -> Any:
        if isinstance(own, RerunDataIterator):
            return own
        return RerunDataIterator(own) if hasattr(own, "__next__") else None

    return [*map(reader_of, build())]


class _Proxy:
    """Looks like the script's iterator `own`, and reads from it through a RerunDataIterator."""

    def __init__(self, own: Any, reader: Any) -> None:
        self.__wrapped__ = own
        self.__reader = reader

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __iter__(self) -> _Proxy:
        return self

    def __next__(self) -> Any:
        batch = next(self.__reader)
        # This loop has no reruns, so nothing else would release the batches kept for one.
        self.__reader.advance()
        return batch
