"""Makes a process wait for what is slow at the start of a large job, if its environment asks to.

The seconds are from TrainMover (OSDI 2026). On 8,192 GPUs, Megatron needs 65 s for all NCCL groups,
and 108 s for the CUDA context, allocations, JIT compilation and data loader (section 2.3). These
are split as on the paper's 64 GPUs, where a job has seven groups (5.1), and the first iteration
takes 44 of 150 s (4.1). A process that only tests a GPU pays only for a bare context.

Whatever a process does without NCCL as its default group is a warm-up. It pays for a set-up and a
first step there too. In the job it pays for each again, in full, unless the warm-up had all the
same parameters, or made all the same calls of modules.

The same goes for the data loader, whose time is mostly that of opening and mapping files
(Megatron's megatron/core/datasets/readme.md). The job pays for that part unless a warm-up has
opened files of Megatron's data sets, and the job opens none. So it always pays for a script's own
data sets.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from everstep.trainer.tools.emulator.hardware import write_natively

if TYPE_CHECKING:  # This module is imported in the middle of torch's own import.
    from torch import Tensor

VARIABLE = "EMULATED_START_COSTS"
"""The factor by which the seconds are multiplied. Without it, nothing waits."""
LEDGER = "EMULATED_START_CHARGES"
"""A file that gets a line for each charge, whether or not the process waits."""
COMMUNICATOR_SECONDS = 65 / 7
FIRST_STEP_SECONDS = 108 * 44 / 150
CONTEXT_SECONDS = 108 - FIRST_STEP_SECONDS
"""This includes allocations and the data loader."""
BARE_CONTEXT_SECONDS = 8 * 1.4
"""The part without those. A node creates its eight one at a time (rapidsai/dask-cuda, 198)."""
DATA_LOADER_SECONDS = (CONTEXT_SECONDS - BARE_CONTEXT_SECONDS) / 4
"""This is assumed, as no figure is published. In a dozen public logs of smaller jobs, Megatron's
timer of the data iterators shows at most 13 s, and at most a sixth of any set-up over 30 s."""
FIRST_BATCH_SECONDS = DATA_LOADER_SECONDS / 4
"""The part that no warm-up saves: the builder, its barriers, the workers and the first batch. This
is assumed too."""
DATA_FILES_SECONDS = DATA_LOADER_SECONDS - FIRST_BATCH_SECONDS
SET_UP_SECONDS = CONTEXT_SECONDS - BARE_CONTEXT_SECONDS - DATA_LOADER_SECONDS

_DATA_FILE = re.compile(r"\.idx$|_index\.npy")
_connecting = threading.Lock()


@dataclass
class _Process:
    """What a process has paid for, and what its warm-ups have prepared."""

    paid: set[str] = field(default_factory=set)
    parameters: Counter[object] = field(default_factory=Counter)
    """Each parameter of the job uses one of these up."""
    calls: set[object] = field(default_factory=set)
    called_in_job: set[str] = field(default_factory=set)
    """The TP degrees at which it has begun a step of the job."""


@cache
def _process(_pid: int) -> _Process:
    return _Process()


def install() -> None:
    """Charge a process when it first builds a model, and first calls one at some TP degree."""
    if _scale() or LEDGER in os.environ:
        _add_hooks()


@cache
def _add_hooks() -> None:
    from torch.nn.modules import module
    from torch.optim.optimizer import register_optimizer_step_post_hook

    module.register_module_parameter_registration_hook(_charge_set_up)
    module.register_module_forward_pre_hook(_charge_first_step)
    register_optimizer_step_post_hook(_end_first_step)
    sys.addaudithook(_charge_data_file)


def _charge_data_file(event: str, arguments: tuple[object, ...]) -> None:
    is_data = event == "open" and _DATA_FILE.search(str(arguments[0]))
    if is_data and "context" in _process(os.getpid()).paid:
        _charge_once("data-loader" if _is_in_job() else "warm-data-loader", DATA_FILES_SECONDS)


def _charge_set_up(module: object, name: str, parameter: Tensor) -> None:
    process = _process(os.getpid())
    # A launcher that only reads the script builds its model without a GPU.
    if "context" not in process.paid:
        return
    kind = _class_of(module), name, parameter.shape, parameter.dtype, parameter.device.type
    if not _is_in_job():
        _charge_once("warm-set-up", SET_UP_SECONDS)
        process.parameters[kind] += 1
        return
    _charge_once("first-batch", FIRST_BATCH_SECONDS)
    if "warm-data-loader" not in process.paid:
        _charge_once("data-loader", DATA_FILES_SECONDS)
    if process.parameters[kind]:
        process.parameters[kind] -= 1
    else:
        _charge_once("set-up", SET_UP_SECONDS)


def _charge_first_step(module: object, inputs: tuple[object, ...]) -> None:
    process = _process(os.getpid())
    state = sys.modules.get("megatron.core.parallel_state")
    group = state and state.get_tensor_model_parallel_group(check_initialized=False)
    degree = f"tp{group.size() if group else 1}"
    if degree in process.paid:
        return
    call = degree, _class_of(module), _kernel_inputs(inputs)
    if not _is_in_job():
        _charge_once(f"warm-{degree}", FIRST_STEP_SECONDS)
        process.calls.add(call)
        return
    process.called_in_job.add(degree)
    if call not in process.calls:
        _charge_once(degree, FIRST_STEP_SECONDS)


def _end_first_step(*_: object) -> None:
    """Leave a process that a warm-up has brought this far no worse off than one that began cold."""
    process = _process(os.getpid())
    if process.called_in_job:
        process.paid |= {"set-up", *process.called_in_job}


def _class_of(module: object) -> str:
    """Return a name, because the script's modules are imported again for each run."""
    return f"{type(module).__module__}.{type(module).__qualname__}"


def _kernel_inputs(inputs: tuple[object, ...]) -> tuple[object, ...]:
    """Describe the activations. A matrix's rows are an expert's tokens, whose number varies."""
    import torch

    activations = [it for it in inputs if isinstance(it, torch.Tensor) and it.is_floating_point()]
    return torch.is_grad_enabled(), *(
        (it.shape if it.dim() > 2 else it.shape[1:], it.dtype, it.device.type) for it in activations
    )


def _is_in_job() -> bool:
    import torch
    import torch.distributed as dist

    world, cuda = dist.group.WORLD, torch.device("cuda")
    if world is None or cuda not in world._device_types:
        return False
    return type(world._get_backend(cuda)).__name__ == "ProcessGroupNCCL"


def charge_context() -> None:
    """Wait, unless this process has chosen a GPU before."""
    _charge_once("context", BARE_CONTEXT_SECONDS)


def charge_communicator(name: str, size: int, aborted: threading.Event) -> None:
    """Wait for a communicator whose `size` ranks have met, or until the event `aborted` is set."""
    if size > 1:
        record(name, COMMUNICATOR_SECONDS)
    if size > 1 and _scale():
        # NCCL connects them in turn (src/group.cc, "clique by clique"). Their initializations may
        # overlap, but no measurement of that was found.
        with _connecting:
            aborted.wait(COMMUNICATOR_SECONDS * _scale())


def record(name: str, seconds: float = 0) -> None:
    """Add a line to the ledger. Processes that wait for something together use the same `name`.

    It starts with the parent's id, which under everstep is that of the GPU's worker.
    """
    if ledger := os.environ.get(LEDGER):
        write_natively(Path(ledger), f"{os.getppid()} {name} {seconds}\n", os.O_APPEND)


def _charge_once(name: str, seconds: float) -> None:
    paid = _process(os.getpid()).paid
    if name in paid:
        return
    paid.add(name)
    record(f"{name}-of-{os.getpid()}", seconds)
    if _scale():
        time.sleep(seconds * _scale())


def _scale() -> float:
    return float(os.environ.get(VARIABLE) or 0)
