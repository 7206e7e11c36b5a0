"""torch's two backends for NCCL, and all that differs between them.

Up to torch 2.14, "nccl" means `ProcessGroupNCCL`. It connects in its first operation, and has
another communicator for each pair of ranks that exchange messages outside of a batch.

From 2.15 on it means `ProcessGroupNCCL2`, or *nccl2*, which has one communicator and connects when
it is created. torch splits that from the world's communicator, for which all ranks must take part.

With the old backend, a rank may need a new process after it has used a broken connection. With
nccl2, an abort takes `ncclCommRevoke`, which NCCL has since 2.28. That backend connects even unused
groups, which a recovery skips if torch has the option `lazy_init`. If the script's first message in
such a group comes only after that, the job hangs and recovers once more.
"""

from __future__ import annotations

import copy
import ctypes
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final
from unittest.mock import patch

import torch
import torch.distributed as dist

from everstep.trainer.hooks import torch_names

_torch: Any = dist.distributed_c10d

ABORTS_IN_TURN: Final = torch.__version__.startswith("2.7.")
"""Whether a backend aborts its communicators one after the other, so that the first abort waits
forever for a kernel of the second (pytorch/pytorch#150690)."""
_NCCL2_IS_EAGER: Final = hasattr(_torch, "_nccl2_device")
"""In torch 2.14, where nccl2 is an option, it still connects in its first operation."""


@dataclass(frozen=True)
class Request:
    """A process group's need for a backend. `create` makes a new one, as torch would have."""

    store: dist.Store
    rank: int
    options: Any
    is_nccl2: bool
    create: Callable[[dist.Store], Any]

    @property
    def is_eager(self) -> bool:
        """Whether `create` connects, and so waits for the other members."""
        # The option came two months after nccl2 had become eager.
        return self.is_nccl2 and _NCCL2_IS_EAGER and not getattr(self.options, "lazy_init", False)

    def postpone(self) -> None:
        """Have the backend connect in its first operation, where torch offers the choice."""
        if self.is_eager and hasattr(self.options, "lazy_init"):
            self.options.lazy_init = True

    @property
    def has_high_priority(self) -> bool:
        """Whether the backend's streams will have a high priority."""
        is_forced = os.environ.get("TORCH_NCCL_HIGH_PRIORITY", "").lower()[:1] in ("1", "t", "y")
        return self.options.is_high_priority_stream or is_forced

    @property
    def settings(self) -> str:
        """Those of the options that are fixed once a backend has connected."""
        config = self.options.config
        values = {name: getattr(config, name) for name in dir(config) if name[0] != "_"}
        # torch writes `blocking` into options that it has used.
        values.pop("blocking", None)
        plain = {name: value for name, value in values.items() if isinstance(value, int | str)}
        return repr((self.is_nccl2, self.has_high_priority, plain))


def why_not_kept(arguments: dict[str, Any]) -> str:
    """Return why the backend of a new process group cannot serve another one later, or ""."""
    name = arguments["backend"]
    if name not in ("nccl", "nccl2") or not dist.is_nccl_available():
        return f'the backend is "{name}"'
    if not _is_nccl2(name):
        is_split = arguments.get("device_id")
        return "with device_id, torch splits each group from the world" if is_split else ""
    if why := torch_names.lacking(torch_names.FOR_KEEPING_NCCL2):
        return why
    config = getattr(arguments["backend_options"], "config", None)
    shares = os.environ.get("NCCL_COMM_SPLIT_SHARE_RESOURCES") or getattr(config, "split_share", "")
    return "communicators that share resources are aborted together" if str(shares) == "1" else ""


@contextmanager
def provided_by(provide: Callable[[Request], Any], name: str, *, may_split: bool) -> Iterator[None]:
    """Let a process group that is created in the block get its backend `name` from `provide`."""
    if not _is_nccl2(name):
        with patch.object(_torch, "ProcessGroupNCCL", _Factory(_torch.ProcessGroupNCCL, provide)):
            yield
        return
    plugin = _torch.Backend._plugins[name.upper()]

    def creator(group: Any, given_options: Any) -> Any:
        def create(store: dist.Store) -> Any:
            group.store = store
            return plugin.creator_fn(group, options)

        options = _torch._nccl2_options(given_options)
        options._timeout = group.timeout
        if _NCCL2_IS_EAGER:
            # This binds the process group to its GPU, which it needs with a kept backend too.
            _torch._nccl2_device(group)
        return provide(Request(group.store, group.group_rank, options, True, create))

    split_source = _torch._get_split_source if may_split else lambda *_, **__: None
    with (
        patch.dict(_torch.Backend._plugins, {name.upper(): plugin._replace(creator_fn=creator)}),
        patch.object(_torch, "_get_split_source", split_source),
    ):
        yield


def without_group(store: dist.Store, rank: int, size: int, timeout: timedelta) -> Request:
    """Return the request for a backend on the current GPU that belongs to no process group."""
    native: Any = dist.ProcessGroupNCCL
    options = native.Options()
    options._timeout = timeout
    is_nccl2 = native is getattr(_torch, "ProcessGroupNCCL2", None)
    takes_device = is_nccl2 and _NCCL2_IS_EAGER
    device = [torch.device("cuda", torch.cuda.current_device())] if takes_device else []
    return Request(
        store, rank, options, is_nccl2, lambda relay: native(relay, rank, size, options, *device)
    )


def for_another_group(backend: Any) -> Any:
    """Return what a second process group needs to use `backend` too."""
    # If a backend is a whole group, as on emulated GPUs, torch makes no other around it.
    return copy.copy(backend) if isinstance(backend, dist.ProcessGroup) else backend


def end_kernels(backend: Any) -> None:
    """End the operations of a backend that is about to be aborted, if it is nccl2.

    All communicators that were split from the world share one lock in torch. An abort holds it
    while it waits for the GPU, whose kernels may wait for the next abort. So this calls NCCL
    directly, with the function that torch too calls before an abort if it may reconfigure a group.
    """
    handle = getattr(backend, "comm_ptr", None)
    # Without the function, the worker's deadline ends such a deadlock.
    if handle and backend.name() == "nccl2" and (nccl := revoking_nccl()):
        nccl.ncclCommRevoke(ctypes.c_void_p(handle), 0)


def handle_of(backend: Any) -> int:
    """Return the `ncclComm_t` of a backend's collectives on the current GPU, or 0."""
    with suppress(AttributeError, RuntimeError):
        return int(getattr(backend, "comm_ptr", None) or backend._comm_ptr())
    return 0


def revoking_nccl() -> ctypes.CDLL | None:
    """Return the NCCL library that torch has loaded, if it has `ncclCommRevoke`."""
    with suppress(OSError):
        nccl = ctypes.CDLL("libnccl.so.2", os.RTLD_NOLOAD)
        return nccl if hasattr(nccl, "ncclCommRevoke") else None
    return None


def backend_of(group: Any, device: str = "cuda") -> Any:
    """Return a process group's backend for a kind of device, or None."""
    with suppress(RuntimeError):
        return group._get_backend(torch.device(device))
    return None


def set_timeout(backend: Any, timeout: timedelta) -> None:
    """Set the timeout of a backend's later operations."""
    setter = getattr(backend, "_set_default_timeout", None) or backend.set_timeout
    setter(timeout)


def _is_nccl2(name: str) -> bool:
    if not hasattr(_torch, "_create_nccl2_process_group"):
        return False
    if register := getattr(_torch.Backend, "_ensure_backend_registered", None):
        register(name)
    plugin = _torch.Backend._plugins.get(name.upper())
    return getattr(plugin, "creator_fn", None) is _torch._create_nccl2_process_group


class _Factory:
    """Stands in for the class `native`, since torch 2.7 has no function to replace."""

    def __init__(self, native: Any, provide: Callable[[Request], Any]) -> None:
        self._native = native
        self._provide = provide
        self.Options = native.Options

    def __call__(self, store: dist.Store, rank: int, size: int, options: Any) -> Any:
        def create(relay: dist.Store) -> Any:
            return self._native(relay, rank, size, options)

        return self._provide(Request(store, rank, options, False, create))

    def __instancecheck__(self, backend: object) -> bool:
        return isinstance(backend, self._native)
