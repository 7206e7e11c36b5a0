"""Gets the properties of the first GPU for a process that must not start CUDA, since it forks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from multiprocessing.connection import Connection
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

import torch

from everstep.health.formatting import gist
from everstep.trainer.base.children import Child
from everstep.trainer.hooks import preloading, torch_names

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

        There the current GPU is the first. Only functions below the public ones are replaced,
        because libraries keep those, and torch.compile knows them by their identity.
        """
        if why := torch_names.lacking(torch_names.FOR_SHARED_IMPORTS):
            raise RuntimeError(why)
        start_cuda: Callable[[], None] = torch.cuda._lazy_init
        questions = torch.cuda.current_device.__code__, torch.cuda.get_device_properties.__code__

        def start_unless_asking() -> None:
            if sys._getframe(1).f_code in questions and not isinstance(self.answer, str):
                self.was_asked = True
            else:
                start_cuda()

        def properties(device: int) -> Any:
            if device:
                start_cuda()
            return self.answer

        with (
            patch.object(torch.cuda, "_lazy_init", start_unless_asking),
            patch.object(torch.cuda, "_get_device_properties", properties, create=True),
            patch.object(torch._C, "_cuda_getDevice", lambda: 0, create=True),
        ):
            yield
