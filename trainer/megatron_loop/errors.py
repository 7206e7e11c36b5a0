"""What ends a rank's script, and which errors are caused by another rank's failure."""

from __future__ import annotations

import re
import traceback

import torch.distributed as dist

from everstep.elastic.snapshots import client

_OF_GLOO = re.compile("gloo.*(Connection (closed|reset|refused)|Timed out|Broken pipe)", re.DOTALL)
_OF_THE_SET_UP = re.compile("ncclInvalid(Usage|Argument)|no socket interface found")


class Paused(BaseException):
    """All ranks have committed their step, and stop for the next plan. It is no Exception, so
    that a script's handlers let it pass."""


class Dismissed(BaseException):
    """The whole replicas have finished the script, so a guest has nothing left to do."""


class GuestUnfit(BaseException):
    """This job cannot have guests. The message is a clause that says why."""


def is_lost_peer(error: BaseException | None) -> bool:
    """Whether a connection to another rank or to an agent broke, in `error` or in what led to it.

    A restart cures that. It cures no wrong call of NCCL, nor a connection of the script's own.
    """
    while error is not None:
        if isinstance(error, dist.DistError):
            return not _OF_THE_SET_UP.search(str(error))
        if isinstance(error, RuntimeError) and _OF_GLOO.search(str(error)):
            return True
        if isinstance(error, client.SnapshotLost | ConnectionError) and _is_of_snapshots(error):
            return True
        error = error.__cause__ or error.__context__
    return False


def _is_of_snapshots(error: BaseException) -> bool:
    frames = traceback.extract_tb(error.__traceback__)
    return any(each.filename == client.__file__ for each in frames)
