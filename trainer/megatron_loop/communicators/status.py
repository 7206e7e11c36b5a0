"""Reads what torch records about this rank's process groups anyway.

Nothing here calls CUDA, which might block with the GIL while the GPU hangs.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import torch

from everstep.trainer.megatron_loop.communicators.c10d import all_groups


class GroupTimeout(NamedTuple):
    """A process group's timeout, and whether NCCL's watchdog has ever seen it expire."""

    name: str
    seconds: float
    has_expired: bool


def timeouts() -> list[GroupTimeout]:
    """Return the present timeouts of this rank's process groups."""
    found = []
    for group in all_groups():
        backend = _backend_of(group) or _backend_of(group, "cpu")
        # Not every backend has options.
        with suppress(AttributeError, RuntimeError):
            seconds = backend.options._timeout.total_seconds()
            has_expired = _error_of(backend) == "TIMEOUT"
            found.append(GroupTimeout(group.group_name, seconds, has_expired))
    return found


def collectives_begun() -> dict[str, int]:
    """Return the number of collectives that the host has launched in each process group."""
    begun = {}
    for name, group in _comparable_groups():
        # Not every backend counts.
        with suppress(RuntimeError):
            begun[name] = group._get_sequence_number_for_group()
    return begun


def first_unfinished() -> dict[str, int]:
    """Return the number of the first launched collective that the GPU has not finished, by group.

    The result is empty if NCCL's flight recorder is off.
    """
    unfinished, c10d = {}, vars(torch._C._distributed_c10d)
    # The recorder is no public API.
    with suppress(KeyError, TypeError, ValueError, RuntimeError):
        # To list the collectives themselves, torch would query their CUDA events.
        recorded = json.loads(c10d["_dump_nccl_trace_json"](includeCollectives=False))["pg_status"]
        for name, group in _comparable_groups():
            # A kept communicator has the name of its first group in the recorder.
            if status := recorded.get(str(getattr(_backend_of(group), "uid", None))):
                finished = int(status["last_completed_collective"])
                if finished < int(status["last_enqueued_collective"]):
                    unfinished[name] = max(finished, 0) + 1
    return unfinished


def failed_groups() -> list[str]:
    """Return the process groups in which NCCL has reported an error."""
    return [group.group_desc for group in all_groups() if has_failed(_backend_of(group))]


def has_failed(backend: Any) -> bool:
    """Return whether torch's watchdog has seen an error of NCCL, which a timeout is not."""
    return _error_of(backend) == "COMM_ERROR"


def _error_of(backend: Any) -> str:
    with suppress(AttributeError, RuntimeError):
        if backend.name() == "nccl":
            return str(backend.get_error().name)
    return ""


def _comparable_groups() -> Iterator[tuple[str, Any]]:
    for group in all_groups():
        # The stages of a pipeline send different numbers of messages.
        if group.size() > 1 and "PIPELINE" not in group.group_desc:
            yield f"{group.group_desc} ({group.group_name})", group


def _backend_of(group: Any, device: str = "cuda") -> Any:
    with suppress(RuntimeError):
        return group._get_backend(torch.device(device))
    return None
