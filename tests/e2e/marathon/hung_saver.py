"""The trouble of a job whose saves are asynchronous, on any cluster."""

import psutil

from tests.e2e.marathon.job import SAVE_INTERVAL

ASYNCHRONOUS = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm"
"""torchrun's references save synchronously, which must leave the same checkpoints."""


def hang_saver(course, rng):
    """The job must replace a saver that stands still, and keep all its ranks."""
    rank = rng.randrange(course.ranks)
    process = course.process_of(rank)
    # Megatron lowers the priority of no other child.
    (saver,) = course.until(
        "a saver", lambda: [it for it in process.children() if it.nice() > process.nice()]
    )
    pids = dict(course.pids)
    iteration = (course.iteration // SAVE_INTERVAL + 1) * SAVE_INTERVAL
    tracker = course.job.checkpoints / "latest_checkpointed_iteration.txt"
    saver.suspend()
    course.say(f"  Stopped the saver of rank {rank}.")
    course.job.set_pace(0)
    course.until("the end of that saver", lambda: _has_ended(saver))
    course.until("a complete save", lambda: int(tracker.read_text() or 0) >= iteration)
    assert course.pids == pids, f"The saver has cost a recovery.\n{course.cluster.logs()}"


def _has_ended(process):
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
