"""What a standby does between its imports and its rank: hold a CUDA context, and test the GPU.

After any trouble the process just ends, and its worker continues without it. That covers a GPU in
exclusive-process mode, which refuses a second context. Importing this module does not load torch.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from queue import Empty, SimpleQueue
from typing import Final, NoReturn, TypeAlias

from setproctitle import getproctitle, setproctitle

from everstep.elastic.agent.fork_server import receive_output
from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.run_files.output import print_to, say
from everstep.trainer.base.assignment import Gpu, RankContext, WarmUp
from everstep.trainer.base.children import receive
from everstep.trainer.config.run import RunConfig
from everstep.trainer.hooks import preloading
from everstep.trainer.script.code_archive import Import
from everstep.trainer.worker.context_policy import margin_of

WATCH_SECONDS: Final = 0.2
KEPT_CONTEXT: Final = "The standby process has outlived the last rank, with its CUDA context."


@dataclass(frozen=True, slots=True)
class TakeContext:
    """The order to create a context beside the rank, and to end if memory gets short."""

    gpu: int


@dataclass(frozen=True, slots=True)
class NewWorker:
    """The news that the rank has failed, and who the worker is now. Its log follows."""

    spec: WorkerSpec
    config: RunConfig
    gpu_to_test: int | None


Start: TypeAlias = tuple[Gpu, RankContext | WarmUp]


class Orders:
    """A worker's orders to its standby, up to the one that makes it a rank.

    A thread reads them, since a large plan does not fit into the socket, and the worker must not
    wait for the imports.
    """

    def __init__(self, worker: Connection) -> None:
        self._worker = worker
        self._has_context = False
        self._arrived: SimpleQueue[TakeContext | NewWorker | Start] = SimpleQueue()
        threading.Thread(target=self._read, name="orders", daemon=True).start()

    def _read(self) -> None:
        while isinstance(order := receive(self._worker), TakeContext | NewWorker):
            if isinstance(order, NewWorker):
                print_to(receive_output(self._worker))
            self._arrived.put(order)
        self._arrived.put(order)

    def await_start(self, imports: Sequence[Import]) -> Start:
        """Carry out the orders. `imports` are those of the script that have succeeded."""
        order = self._arrived.get()
        try:
            while not isinstance(order, tuple):
                # An order that another has followed is stale, and must not end the next rank.
                if isinstance(order, TakeContext) and self._arrived.empty():
                    _take_context(order.gpu, imports)
                    self._has_context = True
                    setproctitle(f"{getproctitle()} with context")
                    order = self._watch_memory(order.gpu)
                    continue
                if isinstance(order, NewWorker):
                    self._join(order, imports)
                order = self._arrived.get()
        except Exception as error:
            _end(f"it has raised {error!r}")
        return order

    def _watch_memory(self, gpu: int) -> TakeContext | NewWorker | Start:
        """Return the next order, unless the rank gets near the GPU's size before that."""
        while True:
            free, total = sys.modules["torch"].cuda.mem_get_info(gpu)
            if free < margin_of(total) / 2 and self._arrived.empty():
                _end(f"only {free / 2**30:.1f} GiB of the GPU's memory are free")
            with suppress(Empty):
                return self._arrived.get(timeout=WATCH_SECONDS)

    def _join(self, new: NewWorker, imports: Sequence[Import]) -> None:
        setproctitle(f"everstep {new.config.job} {new.spec.member} standby")
        if new.gpu_to_test is None:
            return
        _take_context(new.gpu_to_test, imports)
        import torch

        from everstep.trainer.worker.burn_in import run_burn_in

        # The script must find the process as if nothing had run in it.
        with torch.random.fork_rng([new.gpu_to_test]):
            result = run_burn_in(new.spec, new.config, torch.device("cuda", new.gpu_to_test))
        torch.cuda.empty_cache()
        if self._has_context and not result.defect:
            say(KEPT_CONTEXT)
        self._worker.send(result)


def _take_context(gpu: int, imports: Sequence[Import]) -> None:
    if not imports:
        _end("it could not make the script's imports")
    preloading.set_cuda_variables(imports)
    cuda = sys.modules["torch"].cuda
    cuda.set_device(gpu)
    cuda.synchronize()


def _end(why: str) -> NoReturn:
    # An exception would be recorded as the rank's.
    say(f"The standby process does without a CUDA context, because {why}.")
    os._exit(0)
