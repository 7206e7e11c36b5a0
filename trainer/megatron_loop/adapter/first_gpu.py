"""Gets the properties of the first GPU for a process that must not start CUDA, since it forks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property, wraps
from multiprocessing.connection import Connection
from types import SimpleNamespace
from typing import Any, Final

import torch

from everstep.health.formatting import gist
from everstep.trainer.megatron_loop.adapter import preloading
from everstep.trainer.megatron_loop.base.children import Child

_DRIVER_SECONDS: Final = 60.0


class FirstGpu:
    """Asks the driver in a child with these `variables`. A broken GPU may hang that."""

    def __init__(self, variables: Mapping[str, str | None]) -> None:
        def ask(parent: Connection) -> None:
            preloading.set_variables(variables)
            try:
                gpu = torch.cuda.get_device_properties(0)
                found = {name: getattr(gpu, name) for name in dir(gpu) if not name.startswith("_")}
                plain = {name: it if isinstance(it, int) else str(it) for name, it in found.items()}
                parent.send(SimpleNamespace(**plain, count=torch.cuda.device_count()))
            except Exception as error:
                parent.send(gist(str(error)) if torch.cuda.device_count() else "")

        self._child = Child(ask, ())
        self.was_asked = False
        """Whether `answering` has stood in for a call that would have started CUDA."""

    @cached_property
    def answer(self) -> SimpleNamespace | str:
        """The properties with the `count` of GPUs, or else the error, or "" if there is no GPU."""
        with self._child.connection as connection, suppress(EOFError):
            if connection.poll(_DRIVER_SECONDS):
                found: SimpleNamespace | str = connection.recv()
                return found
            self._child.kill()
        return "its driver gave no answer"

    @contextmanager
    def answering(self) -> Iterator[None]:
        """Answer the questions that libraries ask on import, as torch would in a new process.

        There the current GPU is the first. Libraries may keep these functions, so they pass all
        calls on once the `with` block has ended.
        """
        is_on = True

        def standing_in(plain: Callable[..., Any], answer: Callable[[], Any]) -> Callable[..., Any]:
            @wraps(plain)
            def call(*args: Any, **kwargs: Any) -> Any:
                is_of_first = is_on and all(it in (None, 0) for it in (*args, *kwargs.values()))
                if not is_of_first or isinstance(self.answer, str):
                    return plain(*args, **kwargs)
                self.was_asked = True
                return answer()

            return call

        answers = {"current_device": lambda: 0, "get_device_properties": lambda: self.answer}
        originals = {name: getattr(torch.cuda, name) for name in answers}
        vars(torch.cuda).update({it: standing_in(originals[it], answers[it]) for it in answers})
        try:
            yield
        finally:
            is_on = False
            for name, plain in originals.items():
                # A library's own patch stays.
                if getattr(getattr(torch.cuda, name), "__wrapped__", None) is plain:
                    setattr(torch.cuda, name, plain)
