"""Tells the errors that software can cause from other failures. This module is pure."""

from __future__ import annotations

import re

from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.messages import Failed
from everstep.health.error_causes import OF_PEER_MEMORY, ErrorCause, cause_in, cause_of_crash
from everstep.health.events import FaultKind, Severity

_CRASH_KINDS = {
    ErrorCause.HARDWARE: None,
    ErrorCause.MEMORY: ErrorKind.MEMORY,
    ErrorCause.ASSERT: ErrorKind.ASSERT,
}

COMPARED_CHARACTERS = 100
"""Two reports of one error may shorten it differently after so many characters."""

OF_SOFTWARE = (ErrorKind.MEMORY, ErrorKind.ASSERT)
"""The errors that no other failure causes, and for which no GPU is ever blamed."""

ENDS_RANK = "the rank ends with "
"""How the reason of a `SaveFailed` begins if the rank does not train on."""
CANNOT_SAVE = "saving keeps failing: "
"""How the reason begins for which a job gives up its saves with hooks."""
_OF_REFUSED_SAVE = re.compile(
    # EPERM, EBADF, EEXIST, EXDEV, EINVAL, EMLINK, ENAMETOOLONG, ENOSYS and both forms of ENOTSUP.
    r"\[Errno (1|9|17|18|22|31|36|38|95|524)\]|the asynchronous saver (died|hung)"
    r"|Worker failure.*(CUDA error|pickle|TypeError|AttributeError|unexpected keyword)"
)

REMEDIES: dict[str, str] = {
    ErrorKind.MEMORY: "use smaller microbatches, recomputation or more model parallelism",
    ErrorKind.ASSERT: "check that step's samples, and find the kernel with CUDA_LAUNCH_BLOCKING=1",
    ErrorKind.CRASH: "restarting does not help",
    ErrorKind.HANG: "the journal's hang events have the stacks",
    ErrorKind.CONNECTION: "check the network, and run with NCCL_DEBUG=WARN",
    ErrorKind.STORAGE: "start the job again when the storage works",
}


def kind_of(failed: Failed) -> ErrorKind | None:
    """Return a worker's error, or None after a kill, an injected fault or a hardware error."""
    failure = failed.failure
    if failed.fault is not None or failure.severity is Severity.FATAL or not failure.crash:
        return None
    if failure.kind is FaultKind.HANG:
        return ErrorKind.HANG
    return _CRASH_KINDS.get(cause_of_crash(failure.crash), ErrorKind.CRASH)


def may_be_software(failed: Failed) -> bool:
    """Return whether a worker crashed or hung, without an injected fault or a hardware error."""
    is_killed_for_hang = failed.fault is None and failed.failure.kind is FaultKind.HANG
    return is_killed_for_hang or kind_of(failed) is not None


def is_victim(failed: Failed) -> bool:
    """Return whether a worker died of CUDA's error 226, and no probe has faulted its GPU."""
    return kind_of(failed) is not None and bool(OF_PEER_MEMORY.search(failed.failure.crash))


def is_refused_save(reason: str) -> bool:
    """Return whether a save has failed for another reason than an outage or a full disk."""
    return bool(_OF_REFUSED_SAVE.search(reason)) and cause_in(reason) is not ErrorCause.STORAGE


def without_numbers(error: str) -> str:
    """Return the part of an error message that is the same on every rank and in every attempt."""
    return re.sub(r"0x[0-9a-f]+|\d+", "", error)


def mentions(text: str, error: str) -> bool:
    """Return whether `text`, such as a traceback, has the beginning of `error`."""
    first_line = re.sub(r"^exit code \d+(: )?", "", error).partition("\n")[0]
    beginning = without_numbers(first_line[:COMPARED_CHARACTERS]).rstrip(". ")
    return bool(beginning) and beginning in without_numbers(text)
