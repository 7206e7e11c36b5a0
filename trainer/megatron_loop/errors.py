"""Tells the errors that another rank's failure causes from those of the script."""

from __future__ import annotations

import re
import traceback

import torch.distributed as dist

from everstep.elastic.snapshots import client

_OF_GLOO = re.compile("gloo.*(Connection (closed|reset|refused)|Timed out|Broken pipe)", re.DOTALL)
_OF_THE_SET_UP = re.compile("ncclInvalid(Usage|Argument)|no socket interface found")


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
