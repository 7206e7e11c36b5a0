"""Cuts a node off from shared storage during a save."""

import psutil

from everstep.elastic.checkpoint.megatron_tracker import folder_of, latest_iteration
from everstep.trainer.model.megatron_checkpoints import stored_at, verify
from tests.e2e.torchrun.jobs import SECONDS
from tests.mounts.jobs import MountedJob


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


def cut_off_in_a_save(tmp_path, server, *flags, settings=()):
    """Node 1 waits for `server` in a save, and gets its storage back once the others have saved."""
    with MountedJob(tmp_path, 3, *settings) as job:
        job.use_megatron("--save-interval 6", *flags)
        job.storage.set(f"{server} only=.distcp", 1)
        job.start()
        writer = job.wait_for(lambda: job.storage.waits(1), 3 * SECONDS)[0].pid
        job.storage.cut_off(1)
        del job.running[1]
        saved = job.wait_for(lambda: latest_iteration(job.save), 3 * SECONDS)
        job.wait_for(lambda: job.files.entries("checkpoint"))
        folder = folder_of(job.save, saved)
        complete = contents(folder)
        # Without its network, the node does not learn that it was dropped.
        job.storage.set("trace", 1)

        def has_tried():
            calls = job.storage.calls(1)
            is_refused = any(call.path.endswith("writers.txt") for call in calls)
            has_written = any(call.name == "fsync" and ".distcp" in call.path for call in calls)
            return is_refused or has_written or not psutil.pid_exists(writer)

        job.wait_for(has_tried)
        job.trains()
        assert contents(folder) == complete
        assert not verify(stored_at(folder)).damages
