"""Tells the batch script or Slurm how an allocation has ended, even without the storage."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from everstep.elastic.allocation.node_membership import NODES_LOST, End
from everstep.elastic.allocation.requeues import Requeue
from everstep.elastic.allocation.slurm_job import END_FILE, SlurmJob
from everstep.elastic.linux.threads import Threads
from everstep.trainer.launch.exit_codes import REQUEUE

STORAGE_SECONDS = 10.0
"""How long a node that wants a requeue waits for a file."""


def end_of_outage(why: str, slurm: SlurmJob | None) -> End:
    """Return the end of a start that has given up on its storage. Only one node passes `slurm`."""
    if slurm is None or not slurm.can_requeue:
        return End(NODES_LOST, f"failed: {why}")
    again = True
    with suppress(TimeoutError):
        again = Threads().submit(slurm.count_unlucky_start).result(STORAGE_SECONDS)
    then = "asks for a requeue" if again else "has been requeued too often without saving"
    return End(NODES_LOST, f"failed: {why} The job {then}.", again=again)


def tell_batch_script(end: End, requeue: Requeue, slurm: SlurmJob | None) -> int:
    """Write the end file, or else do the requeue that it would have asked for.

    Returns the exit code, which is the last way to ask.
    """
    path = os.environ.get(END_FILE)
    if not path:
        return end.exit_code
    text = f"{end.exit_code:d} {'again' if end.again else ''}\n"
    if requeue.changes:
        text += f"{' '.join(requeue.changes)}\n"
        text += "routine\n" if requeue.is_routine else ""
    writing = Threads().submit(Path(path).write_text, text)
    try:
        writing.result(STORAGE_SECONDS if end.again else None)
    except OSError:
        if end.again and slurm is not None and not slurm.requeue_now(requeue.changes):
            # Without scontrol, as in a container, a file that is only slow is worth the wait.
            with suppress(OSError):
                writing.result(min(max(0.0, slurm.limit.left), 3600.0))
            return REQUEUE
    return end.exit_code
