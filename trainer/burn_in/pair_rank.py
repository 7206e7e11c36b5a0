"""The process of one GPU in a pair test, for jobs and for `everstep health check` alike.

Its parent may import this module without loading torch.
"""

from __future__ import annotations

import os
import signal
import traceback
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Final, NamedTuple

from everstep.elastic.linux.stacks import die_after
from everstep.health.classify import describe_exit
from everstep.health.formatting import duration
from everstep.trainer.burn_in.pair_spec import PairRank

MESSAGE_BYTES: Final = 32 << 20
"""Enough for NCCL to use all its channels, and so the network adapter of every GPU."""
MAX_ERROR_LENGTH: Final = 500


class Timing(NamedTuple):
    """The `seconds` of an all-reduce, or an `error`, which is the network's if it `has_run`."""

    seconds: float = 0.0
    error: str = ""
    has_run: bool = True


def run_rank(parent: Connection, own: PairRank) -> None:
    """Take part in the all-reduce, and send the result. An alarm kills a process that hangs."""
    from everstep.trainer.burn_in.all_reduce import time_all_reduce

    has_run = False

    def on_start() -> None:
        nonlocal has_run
        has_run = True
        die_after(own.seconds)
        parent.send(Timing())

    die_after(own.seconds)
    # torch's watchdog would leave a core file, and overwrite the job's flight recorder dumps.
    os.environ.update(TORCH_NCCL_ASYNC_ERROR_HANDLING="0", TORCH_NCCL_DUMP_ON_TIMEOUT="0")
    # A blocking wait polls too rarely to time an all-reduce.
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "0"
    os.environ.setdefault("NCCL_DEBUG", "WARN")
    if own.avoids_nvlink:
        os.environ["NCCL_MNNVL_ENABLE"] = "0"
    try:
        parent.send(Timing(time_all_reduce(own, MESSAGE_BYTES, on_start)))
    except Exception as error:
        traceback.print_exc()
        text = " ".join(str(error).split())[:MAX_ERROR_LENGTH] or repr(error)
        parent.send(Timing(error=text, has_run=has_run))


def last_report(child: Connection) -> Timing:
    """Return how far a process of `run_rank` has got."""
    report = Timing(has_run=False)
    with suppress(EOFError, OSError):
        while child.poll():
            report = child.recv()
    return report


def with_exit(report: Timing, code: int, seconds: float) -> Timing:
    """Complete the last report of a process that had `seconds`, and has ended with `code`."""
    if report.seconds or report.error:
        return report
    if code != -signal.SIGALRM:
        return report._replace(error=describe_exit(code))
    what = "its all-reduce did not finish" if report.has_run else "the ranks did not meet"
    return report._replace(error=f"{what} within {duration(seconds)}")
