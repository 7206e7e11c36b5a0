"""Reads what torch records about this rank's process groups anyway.

Nothing here calls CUDA, which might block with the GIL while the GPU hangs.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import torch

from everstep.trainer.features.in_place.communicators.backends import backend_of
from everstep.trainer.features.in_place.communicators.c10d import all_groups

private_backends: Final[dict[str, Any]] = {}
"""By name, the backends that belong to no process group, and whose errors count too."""


class GroupTimeout(NamedTuple):
    """A process group's timeout, and whether NCCL's watchdog has ever seen it expire."""

    name: str
    seconds: float
    has_expired: bool


def timeouts() -> list[GroupTimeout]:
    """Return the present timeouts of this rank's process groups."""
    found = []
    for group in all_groups():
        backend = backend_of(group) or backend_of(group, "cpu")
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
        with suppress(AttributeError, RuntimeError):
            begun[name] = group._get_sequence_number_for_group()
    return begun


def first_unfinished() -> dict[str, int]:
    """Return the number of the first launched collective that the GPU has not finished, by group.

    The result is empty if NCCL's flight recorder is off.
    """
    unfinished: dict[str, int] = {}
    for read in _unfinished_on_nccl, _unfinished_on_nccl2:
        # The recorder is no public API.
        with suppress(AttributeError, KeyError, TypeError, ValueError, RuntimeError):
            unfinished.update(read(vars(torch._C._distributed_c10d)))
    return unfinished


def _unfinished_on_nccl(c10d: dict[str, Any]) -> Iterator[tuple[str, int]]:
    # To list the collectives themselves, torch would query their CUDA events.
    recorded = json.loads(c10d["_dump_nccl_trace_json"](includeCollectives=False))["pg_status"]
    for name, group in _comparable_groups():
        # A kept communicator has the name of its first group in the recorder.
        if status := recorded.get(str(getattr(backend_of(group), "uid", None))):
            finished = int(status["last_completed_collective"])
            if finished < int(status["last_enqueued_collective"]):
                yield name, max(finished, 0) + 1


def _unfinished_on_nccl2(c10d: dict[str, Any]) -> Iterator[tuple[str, int]]:
    # This recorder has no CUDA events. It counts by process group, and not by backend.
    entries = json.loads(c10d["_dump_fr_trace_json"](backend="nccl2"))["entries"]
    pending = Counter(it["pg_id"] for it in entries if not (it["retired"] or it["is_p2p"]))
    # The groups of earlier runs had the same names.
    newest = {it["process_group"][0]: it["pg_id"] for it in entries}
    for name, group in _comparable_groups():
        begun = group._get_sequence_number_for_group()
        backend = backend_of(group)
        sharers = [it for it in all_groups() if backend_of(it) is backend]
        if 0 < (count := sum(pending[newest.get(it.group_name)] for it in sharers)) <= begun:
            yield name, begun - count + 1


def failed_groups() -> list[str]:
    """Return the process groups in which NCCL has reported an error."""
    backends = [(group.group_desc, backend_of(group)) for group in all_groups()]
    backends += private_backends.items()
    return [name for name, backend in backends if has_failed(backend)]


def has_failed(backend: Any) -> bool:
    """Return whether torch's watchdog has seen an error of NCCL, which a timeout is not."""
    return _error_of(backend) == "COMM_ERROR"


def _error_of(backend: Any) -> str:
    with suppress(AttributeError, RuntimeError):
        if backend.name().startswith("nccl"):
            return str(backend.get_error().name)
    return ""


def _comparable_groups() -> Iterator[tuple[str, Any]]:
    for group in all_groups():
        # The stages of a pipeline send different numbers of messages.
        if group.size() > 1 and "PIPELINE" not in group.group_desc:
            yield f"{group.group_desc} ({group.group_name})", group
