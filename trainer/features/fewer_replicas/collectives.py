"""Reports the collectives that join several replicas.

The functions of torch.distributed all end in a method of the process group, whatever name a script
has imported them under. Only the functional collectives, and compiled code, go past these methods.
"""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import torch
import torch.distributed as dist

from everstep.trainer.hooks import hooks

Listener = Callable[[str, object], None]
"""Gets the name of a collective, and the tensors that receive its result."""

_METHODS: Final = re.compile("_?(all|barrier|broadcast|gather|recv|reduce|scatter).*")
_FUNCTIONAL: Final = "a functional collective"

across_replicas: dict[Any, bool] = {}
"""For the groups of this plan that have been judged, the answer of `joins_replicas`."""


class _Thread(threading.local):
    listener: Listener | None = None
    launcher: Callable[..., Any] | None = None


_thread = _Thread()


def attach() -> None:
    """Make `reported_to` and `launched_by` work until the plan ends."""
    from torch.distributed import _functional_collectives as functional

    hooks.replace(sys.modules[__name__], "across_replicas", {})
    for kind in dist.ProcessGroup, *dist.ProcessGroup.__subclasses__():
        for name in list(filter(_METHODS.fullmatch, vars(kind))):
            hooks.replace(kind, name, _reporting(name, getattr(kind, name)))
    finish = functional._maybe_wrap_tensor

    def finish_and_report(tensor: torch.Tensor) -> torch.Tensor:
        result = finish(tensor)
        # The group is not known here, and Megatron uses these only inside its models.
        if not torch.compiler.is_compiling() and _thread.listener:
            _thread.listener(_FUNCTIONAL, [tensor, result])
        if not torch.compiler.is_compiling() and _thread.launcher:
            _thread.launcher(_FUNCTIONAL, lambda: None)
        return result

    hooks.replace(functional, "_maybe_wrap_tensor", finish_and_report)


@contextmanager
def reported_to(listener: Listener) -> Iterator[None]:
    """Call `listener` for each collective across replicas that this thread is about to launch."""
    outer = _thread.listener
    _thread.listener = listener
    try:
        yield
    finally:
        _thread.listener = outer


def launched_by(launcher: Callable[..., Any]) -> AbstractContextManager[object]:
    """Leave each such collective to `launcher`, which gets its name, its method and arguments."""
    return patch.object(_thread, "launcher", launcher)


def _reporting(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    def report_and_call(group: Any, *args: Any, **kwargs: Any) -> Any:
        if _thread.listener and joins_replicas(group):
            _thread.listener(name.strip("_"), args[:1] or kwargs)
        if _thread.launcher and joins_replicas(group):
            return _thread.launcher(name.strip("_"), partial(method, group), *args, **kwargs)
        return method(group, *args, **kwargs)

    return report_and_call


def joins_replicas(group: Any) -> bool:
    """Return whether a group has ranks of several replicas, or may have at the job's full size."""
    if group not in across_replicas:
        across_replicas[group] = _judge(group)
    return across_replicas[group]


def _judge(group: Any) -> bool:
    if group == dist.GroupMember.NON_GROUP_MEMBER:
        return False
    if group in (None, dist.group.WORLD) or "DATA_PARALLEL" in group.group_desc:
        return True
    from megatron.core import parallel_state

    # MIMO modules on their own GPUs have only their grids' groups, which are judged already.
    if not parallel_state.is_initialized():
        return True
    members = set(dist.get_process_group_ranks(group))
    peers = set(dist.get_process_group_ranks(parallel_state.get_data_parallel_group()))
    if len(peers) > 1:
        return len(members & peers) > 1
    # With one replica left, a group across replicas has shrunk to this rank or to the whole world.
    # A TP group may look the same, but Megatron names its own.
    is_megatrons = "_GROUP" in group.group_desc
    return not is_megatrons and len(members) in (1, dist.get_world_size())
