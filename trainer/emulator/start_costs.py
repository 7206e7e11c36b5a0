"""Makes a process wait for what is slow at the start of a large job, if its environment asks to.

The seconds are from TrainMover (OSDI 2026). On 8,192 GPUs, Megatron needs 65 s for all NCCL groups,
and 108 s for the CUDA context, allocations, JIT compilation and data loader (section 2.3). These
are split as on the paper's 64 GPUs, where a job has seven groups (5.1), and the first iteration
takes 44 of 150 s (4.1). A process that only tests a GPU pays only for a bare context.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from functools import cache
from pathlib import Path

VARIABLE = "EMULATED_START_COSTS"
"""The factor by which the seconds are multiplied. Without it, nothing waits."""
LEDGER = "EMULATED_START_CHARGES"
"""A file that gets a line for each charge, whether or not the process waits."""
COMMUNICATOR_SECONDS = 65 / 7
FIRST_STEP_SECONDS = 108 * 44 / 150
CONTEXT_SECONDS = 108 - FIRST_STEP_SECONDS
"""This includes allocations and the data loader, for which there is no separate figure."""
BARE_CONTEXT_SECONDS = 8 * 1.4
"""The part without those. A node creates its eight one at a time (rapidsai/dask-cuda, 198)."""

_connecting = threading.Lock()
_with_context: set[int] = set()


def install() -> None:
    """Charge a process when it first builds a model, and first calls one at some TP degree."""
    if _scale() or LEDGER in os.environ:
        from torch.nn.modules import module

        module.register_module_parameter_registration_hook(_charge_set_up)
        module.register_module_forward_pre_hook(_charge_first_step)


def _charge_set_up(*_: object) -> None:
    # A launcher that only reads the script builds its model without a GPU.
    if os.getpid() in _with_context:
        _charge_once(os.getpid(), "set-up", CONTEXT_SECONDS - BARE_CONTEXT_SECONDS)


def _charge_first_step(*_: object) -> None:
    state = sys.modules.get("megatron.core.parallel_state")
    group = state and state.get_tensor_model_parallel_group(check_initialized=False)
    _charge_once(os.getpid(), f"tp{group.size() if group else 1}", FIRST_STEP_SECONDS)


def charge_context() -> None:
    """Wait, unless this process has chosen a GPU before."""
    _with_context.add(os.getpid())
    _charge_once(os.getpid(), "context", BARE_CONTEXT_SECONDS)


def charge_communicator(name: str, size: int, aborted: threading.Event) -> None:
    """Wait for a communicator whose `size` ranks have met, or until the event `aborted` is set."""
    if size > 1:
        record(name, COMMUNICATOR_SECONDS)
    if size > 1 and _scale():
        # Nothing published says that a process gains by connecting several at once.
        with _connecting:
            aborted.wait(COMMUNICATOR_SECONDS * _scale())


def record(name: str, seconds: float = 0) -> None:
    """Add a line to the ledger. Processes that wait for something together use the same `name`.

    It starts with the parent's id, which under everstep is that of the GPU's worker.
    """
    if ledger := os.environ.get(LEDGER):
        with Path(ledger).open("ab", buffering=0) as file:
            file.write(f"{os.getppid()} {name} {seconds}\n".encode())


@cache
def _charge_once(pid: int, name: str, seconds: float) -> None:
    record(f"{name}-of-{pid}", seconds)
    if _scale():
        time.sleep(seconds * _scale())


def _scale() -> float:
    return float(os.environ.get(VARIABLE) or 0)
