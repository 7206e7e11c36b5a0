"""The exceptions that end a rank's script, and the detection of lost peers."""

from __future__ import annotations

import re
import traceback

import torch.distributed as dist

from everstep.elastic.snapshots import client
from everstep.health.network_errors import is_network_error

MOST_ERROR_CHARACTERS = 2000
_NCCL_SETUP_ERROR = re.compile("ncclInvalid(Usage|Argument)|no socket interface found")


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


OWN_EXITS = (Paused, Interrupted, PeerLost, Stopped, Dismissed, GuestUnfit, StateChanged)
"""The ends of a script that are of everstep's making."""


def describe(error: BaseException) -> str:
    """Return an exception's type and message, shortened for a report to the controller."""
    text = "".join(traceback.format_exception_only(error)).strip()
    if len(text) > MOST_ERROR_CHARACTERS:
        # torch's errors of checkpoints quote whole tracebacks, which end with the reason.
        text = f"{text[: MOST_ERROR_CHARACTERS // 2]} ... {text[-MOST_ERROR_CHARACTERS // 2 :]}"
    return text.encode(errors="replace").decode()


def is_lost_peer(error: BaseException | None) -> bool:
    """Return whether `error` or one of its causes is a broken connection to a rank or an agent.

    A restart fixes such an error. It does not fix an invalid NCCL call, or a connection that the
    script opened itself.
    """
    while error is not None:
        is_of_network = isinstance(error, RuntimeError) and is_network_error(str(error))
        if is_of_network or isinstance(error, dist.DistError):
            return not _NCCL_SETUP_ERROR.search(str(error))
        if isinstance(error, client.SnapshotLost | ConnectionError) and _is_from_snapshot_client(
            error
        ):
            return True
        error = error.__cause__ or error.__context__
    return False


def _is_from_snapshot_client(error: BaseException) -> bool:
    frames = traceback.extract_tb(error.__traceback__)
    return any(frame.filename == client.__file__ for frame in frames)
