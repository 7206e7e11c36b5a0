"""What this package needs of torch's process groups, and its patches of them.

The groups and backends remain torch's own. Their Python methods are wrapped, because hooks of
process groups exist only since torch 2.14, and see neither a batch nor its end.

torch's dump on a timeout is off unless the user has asked for it, and no recovery waits for it.
Before nccl2, it may therefore lack the stack traces.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol

import torch
import torch.distributed as dist

from everstep.trainer.hooks import origins, torch_names
from everstep.trainer.hooks.wrapping import Call, wrap

START_BATCH = "_start_coalescing"
END_BATCH = "_end_coalescing"
SHUTDOWN = "shutdown"
MESSAGES: Final = frozenset({"send", "recv"})
ALL_TO_ALL: Final = frozenset({"alltoall_base", "all_to_all_single"})
SAME_SIZE: Final = frozenset(
    {"allreduce", "allreduce_coalesced", "broadcast", "reduce"}
    | {"_allgather_base", "allgather_into_tensor_coalesced"}
    | {"all_gather_single", "all_gather_single_coalesced"}
    | {"_reduce_scatter_base", "reduce_scatter_tensor_coalesced"}
    | {"reduce_scatter_single", "reduce_scatter_single_coalesced"}
)
"""The collectives whose first tensor has the same size on all ranks, by their old and new names."""
_METHODS: Final = (
    *(START_BATCH, END_BATCH, SHUTDOWN, *MESSAGES, *ALL_TO_ALL, *SAME_SIZE),
    *("allgather", "allgather_coalesced", "alltoall", "barrier", "gather", "gather_single"),
    *("gather_into_tensor", "reduce_scatter", "scatter"),
)
_ENVIRONMENT: Final = {
    # The watchdog would end the process when an operation fails, is aborted or times out.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    # These two would make every wait block the process, or override the first setting.
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",
    # A monitor thread would end the process when an abort keeps the watchdog waiting.
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    # The watchdog would rethrow a CUDA error in its own thread, which ends the process.
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
    # This wait keeps a process alive for its dump, which another thread writes in any case.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1",
}
"""A script may create groups before `RankMonitor` sets some of these."""
_MARK: Final = "_everstep_intercepts"

_torch: Any = dist.distributed_c10d


class Interceptor(Protocol):
    """The receiver of the calls that create and use process groups."""

    def create(self, call: Call) -> Any:
        """Handle a call of `_new_process_group_helper`."""

    @property
    def launch(self) -> Callable[..., Any]:
        """Handles a call of a group's method, as `launch(group, name, method, *arguments)`."""


_interceptor: Interceptor | None = None


def what_torch_lacks() -> str:
    """Return why ranks cannot keep their processes with this torch, as a clause, or ""."""
    if why := torch_names.lacking(torch_names.FOR_RECOVERY_IN_PLACE):
        return why
    if origins.takes_anything(inspect.signature(_torch._new_process_group_helper)):
        return "a wrapper hides the parameters of torch's _new_process_group_helper"
    if torch.__version__.startswith("2.7.") and os.getenv("TORCH_NCCL_DUMP_ON_TIMEOUT") == "1":
        return "torch 2.7 cannot free a process group after a dump for TORCH_NCCL_DUMP_ON_TIMEOUT"
    if dist.get_debug_level() == dist.DebugLevel.DETAIL:
        return "TORCH_DISTRIBUTED_DEBUG=DETAIL ends a process whose collective is aborted"
    return ""


def intercept(interceptor: Interceptor | None) -> None:
    """Pass the creation of all process groups to `interceptor`, or to nobody."""
    global _interceptor
    _interceptor = interceptor
    if interceptor and not hasattr(helper := _torch._new_process_group_helper, _MARK):
        helper = wrap(helper, lambda call: _interceptor.create(call) if _interceptor else call())
        setattr(helper, _MARK, True)
        _torch._new_process_group_helper = helper


def intercept_launches(kind: type) -> None:
    """Pass the operations of all groups of this class to the interceptor too."""
    for name in _METHODS:
        if (method := vars(kind).get(name)) and not isinstance(method, _Intercepted):
            setattr(kind, name, _Intercepted(kind, name, method))


@dataclass(frozen=True, slots=True)
class _Intercepted:
    """A method of the class `kind`. In a subclass, pybind11 would take it for an override."""

    kind: type
    name: str
    method: Any

    def __get__(self, group: Any, owner: type | None = None) -> Any:
        if (interceptor := _interceptor) is None or type(group) is not self.kind:
            return self.method.__get__(group, owner)
        return partial(interceptor.launch, group, self.name, self.method)


def set_environment() -> None:
    """Keep torch's watchdog from ending the process, or delaying it, after an abort.

    None of these variables reaches NCCL itself, so a step is as fast as without them.
    """
    os.environ.setdefault("TORCH_NCCL_DUMP_ON_TIMEOUT", "0")
    for name, value in _ENVIRONMENT.items():
        # Threads of other groups read the environment, so it is written only if it must change.
        if os.environ.get(name) != value:
            os.environ[name] = value


def run_barriers_on(gpu: Callable[[], int]) -> None:
    """Make `gpu()` the default of `barrier(device_ids=...)`. Every rank needs this, kept or not.

    In a group that has not connected yet, torch guesses the process's first rank modulo the number
    of GPUs. That is wrong for a spare, a guest, and most ranks of a job that has shrunk.
    """

    def with_gpu() -> Any:
        options = dist.BarrierOptions()
        options.device_ids = [gpu()]
        return options

    _torch.BarrierOptions = with_gpu


def all_groups() -> list[Any]:
    """Return the process groups that torch knows."""
    return list(_torch._world.pg_map)


def destroy_all_groups() -> None:
    """Make torch forget its groups, even if `init_process_group` was interrupted."""
    if groups := all_groups():
        if not dist.is_initialized():
            _torch._update_default_pg(groups[0])
        dist.destroy_process_group()
    # The names of groups, which must be the same as in a new process, come from this counter.
    _torch._world.group_count = 0
