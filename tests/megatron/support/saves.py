"""Makes Megatron's saves fail, and checks which checkpoints remain."""

import errno
import os
import re
import sys

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration

NO_EARLY_RETRY = ["checkpoint.timeout_seconds=100000"]


def save_after_every_step():
    """A patch: everstep asks for a checkpoint of each step."""
    from everstep.trainer.features.snapshots.snapshot_schedule import SnapshotSchedule

    SnapshotSchedule.wants_checkpoint = lambda *_: True


def fail_writes(*failures, times=1):
    """A patch. Each of `failures` is a rank, and a pattern of the paths that find the disk full."""
    from everstep.trainer.rank import rank

    run_script = rank._run_script

    def run_on_full_disk(assignment):
        left = [pattern for number, pattern in failures if number == assignment.rank] * times

        def audit(event, given):
            if event == "os.mkdir" or (event == "open" and given[2] & os.O_CREAT):
                for pattern in left:
                    if re.search(pattern, str(given[0])):
                        left.remove(pattern)
                        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(given[0]))

        sys.addaudithook(audit)
        run_script(assignment)

    rank._run_script = run_on_full_disk


def iterations(job, event):
    return [each["step"] + 1 for each in job.entries(event)]


def check_saves(job, *, failed, saved, untracked=()):
    assert iterations(job, "checkpoint_given_up") == failed, job.run.output
    assert iterations(job, "checkpoint") == saved
    assert all(each["blocked_seconds"] > 0 for each in job.entries("checkpoint"))
    assert {int(each.name[5:]) for each in job.folder.glob("saved/iter_*")} == {*saved, *untracked}
    assert latest_iteration(job.folder / "saved") == saved[-1]
    assert len(job.entries("plan")) == 1 and not job.entries("failure")
