"""The exceptions that end a rank's script, and their classification."""

from __future__ import annotations

import errno
import traceback
from collections.abc import Iterator

import torch.distributed as dist

from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.linux.log_copier import OUTAGES
from everstep.elastic.run_files.redaction import redacted
from everstep.elastic.snapshots import client
from everstep.health.error_causes import (
    NCCL_MISUSE,
    NCCL_RESULT,
    OF_DEVICE,
    ErrorCause,
    cause_in,
    chain_of,
    with_reason_first,
)
from everstep.trainer.base.refusal import MustNotTrain
from everstep.trainer.base.variables import RendezvousLost

MAX_ERROR_CHARACTERS = 2000
_BUGS = (KeyError, TypeError, NameError, AttributeError)
_STORAGE_ERRNOS = (*OUTAGES, errno.EROFS)
"""A read-only file system is a wrong path at a start, but a failure of storage later."""


class Paused(BaseException):
    """Raised when all ranks have committed their step and stop so that the job can be reconfigured.

    It does not derive from Exception, so that a script's exception handlers do not catch it.
    """


class Interrupted(BaseException):
    """Raised wherever a rank is when it must leave its plan at once, as after a peer's failure."""


class PeerLost(BaseException):
    """Carries its cause, a broken connection, past a script's `except Exception`."""


class Stopped(SystemExit):
    """Raised when the ranks have saved and exit because everstep has told them to."""


class ExitedAtOnce(Stopped):
    """Raised in place of the script's `os._exit(0)`, since the ranks must report their end."""


class CannotStay(Exception):
    """Raised when a process cannot run another plan. The message fits after "because"."""


class Dismissed(BaseException):
    """Raised in a reduced-TP guest replica when the full-TP replicas have finished the script."""


class GuestUnfit(BaseException):
    """Raised when the job cannot have reduced-TP guest replicas. The message gives the reason."""


class StateChanged(BaseException):
    """Raised when the state before the first step is not the one that a snapshot restored."""


class LayoutUnfit(StateChanged):
    """Raised when the job would not train the same on another number of replicas."""


OWN_EXITS = (Paused, Interrupted, PeerLost, Stopped, Dismissed, GuestUnfit, StateChanged)
"""The ends of a script that are of everstep's making."""


def describe(error: BaseException) -> str:
    """Return an exception's type and message, shortened for a report to the controller."""
    # A secret that is cut in two could not be redacted later.
    text = redacted("".join(traceback.format_exception_only(error)).strip())
    if len(text) > MAX_ERROR_CHARACTERS:
        # torch's errors of checkpoints quote whole tracebacks, which end with the reason.
        text = f"{text[: MAX_ERROR_CHARACTERS // 2]} ... {text[-MAX_ERROR_CHARACTERS // 2 :]}"
    return text.encode(errors="replace").decode()


def classify(error: BaseException) -> tuple[ErrorCause, str]:
    """Return what is behind an exception, and a description that begins with the evidence."""
    if isinstance(error, MustNotTrain):
        return ErrorCause.REFUSAL, str(error).encode(errors="replace").decode()
    cause, evidence = _find_cause(error)
    text = with_reason_first(describe(evidence))
    return cause, text if evidence is error else f"{text}, which led to {describe(error)}"


def is_lost_peer(error: BaseException | None) -> bool:
    """Return whether `error` or one of its causes is a broken connection to a rank or an agent.

    A restart fixes such an error. It does not fix an invalid NCCL call, or a connection that the
    script opened itself.
    """
    return error is not None and _find_cause(error)[0].is_of_network


def causes_of(error: BaseException) -> list[BaseException]:
    """Return an exception and those that led to it, on any rank."""
    found = list(chain_of(error, with_handled=True))
    for link in found:
        for member in _members_of(link):
            found += [it for it in chain_of(member, with_handled=True) if it not in found]
    return found


def _members_of(error: BaseException) -> Iterator[BaseException]:
    # This module is loaded along with torch, before the script has made its own imports.
    from torch.distributed.checkpoint.api import CheckpointException

    if isinstance(error, CheckpointException):
        yield from (failure for failure, _ in error.failures.values())
    elif isinstance(error, BaseExceptionGroup):
        yield from error.exceptions


def _find_cause(error: BaseException) -> tuple[ErrorCause, BaseException]:
    found = [(_own_cause(link), link) for link in causes_of(error)]
    *_, root = chain_of(error, with_handled=False)
    if isinstance(root, _BUGS):
        # The script has survived any earlier error of storage, and has a bug in its fallback.
        handled = causes_of(root)[1:]
        found = [(cause, it) for cause, it in found if cause.is_of_network or it not in handled]
    for wanted in (ErrorCause.NCCL, ErrorCause.CONNECTION, ErrorCause.STORAGE):
        for cause, link in found:
            if cause is wanted:
                return cause, link
    # Scripts handle missing files routinely, as when they build a cache, and may have a bug there.
    for link in chain_of(error, with_handled=False):
        if _own_cause(link) is ErrorCause.MISSING_FILE:
            return ErrorCause.MISSING_FILE, link
    return ErrorCause.SCRIPT, error


def _own_cause(error: BaseException) -> ErrorCause:
    """Classify one exception of a chain, by its type if that says enough."""
    text = "".join(traceback.format_exception_only(error))
    if NCCL_MISUSE.search(text):
        return ErrorCause.SCRIPT
    match error:
        case RuntimeError() if OF_DEVICE.search(text):
            return cause_in(text)
        # torch's backend nccl2 raises plain RuntimeErrors.
        case RuntimeError() if NCCL_RESULT.search(text):
            return ErrorCause.NCCL
        case dist.DistError() | RendezvousLost():
            return ErrorCause.CONNECTION
        case client.SnapshotLost() | ConnectionError() if _is_from_snapshot_client(error):
            return ErrorCause.CONNECTION
        case StorageUnreadable() | ConnectionError() | TimeoutError():
            return ErrorCause.STORAGE
        case OSError() if error.errno in _STORAGE_ERRNOS:
            return ErrorCause.STORAGE
        case _:
            return cause_in(text)


def _is_from_snapshot_client(error: BaseException) -> bool:
    frames = traceback.extract_tb(error.__traceback__)
    return any(frame.filename == client.__file__ for frame in frames)
