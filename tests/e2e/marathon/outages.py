"""The troubles of a Slurm cluster's shared storage, of which each node has its own mount.

The script uses that storage in each microbatch, so its ranks wait during a stall.
"""

import time

from tests.e2e.marathon.course import SLOW_PACE_SECONDS
from tests.e2e.marathon.job import SAVE_INTERVAL
from tests.e2e.marathon.on_slurm import LONG_PACE_SECONDS, any_rank, node_of, submit_urgent_job

STALL_SECONDS = 150
"""Longer than every lease and than the least time of a hang, but within the collective timeout."""
FULL_SECONDS = 30


def stall_all(course, _rng):
    _ride_out_stall(course, *course.cluster.storage.nodes)


def stall_leader(course, _rng):
    storage = course.cluster.storage
    storage.set("trace")
    call = _next_call(course, "the leader's look for requests", "opendir", "/gpt/requests")
    storage.heal()
    course.say(f"  The leader is on n{call.node}.")
    _ride_out_stall(course, call.node)


def fill_quota_at_start(course, _rng):
    """The save before a requeue has used up the quota, and somebody soon frees space."""
    cluster = course.cluster
    running = course.iteration
    before = len(cluster.allocations)
    submit_urgent_job(cluster)
    course.until("the requeue", lambda: cluster.fields["JobState"] == "PENDING")
    course.kept = running
    cluster.storage.set("quota trace")
    _next_call(course, "a write of the next start", "write", "/runs/gpt/")
    course.pause(FULL_SECONDS)
    cluster.storage.heal()
    course.say("  The quota has free space again.")
    course.train_to(course.iteration + 1)
    assert len(cluster.allocations) == before + 1, f"The start gave up.\n{cluster.logs()}"


def cut_off_in_save(course, rng):
    """The node's write arrives only after the others have completed a checkpoint without it."""
    cluster = course.cluster
    rank = any_rank(course, rng)
    node = node_of(rank)
    ranks = course.ranks
    iteration = (course.iteration // SAVE_INTERVAL + 1) * SAVE_INTERVAL
    tracker = course.job.checkpoints / "latest_checkpointed_iteration.txt"
    cluster.storage.set(f"oss only=iter_{iteration:07}/__", node)
    course.job.set_pace(0)
    _next_call(course, f"the save of iteration {iteration}", "write", ".distcp")
    cluster.storage.cut_off(node)
    course.job.set_pace(SLOW_PACE_SECONDS)
    course.say(f"  Cut off n{node}.")
    course.until(f"the job to train without n{node}", lambda: course.ranks < ranks)
    course.dropped.add(rank.pid)
    course.until("a complete save", lambda: int(tracker.read_text() or 0) >= iteration)
    course.until(f"Slurm to miss n{node}", lambda: cluster.slurm.state(node).startswith("down"))
    course.job.set_pace(LONG_PACE_SECONDS)
    journal = cluster.follow_journal()
    cluster.storage.reconnect(node)
    course.say(f"  Reconnected n{node}.")
    course.until("the job's growth", lambda: course.ranks >= ranks)
    ends = [each["reason"] for each in journal.read() if each["event"] == "finish"]
    assert "a requeue can add" not in str(ends), f"The job has not waited for n{node}: {ends}"
    course.dropped.clear()
    course.job.set_pace(SLOW_PACE_SECONDS)


def _ride_out_stall(course, *nodes):
    cluster = course.cluster
    journal = cluster.follow_journal()
    pids = dict(course.pids)
    began = time.monotonic()
    cluster.storage.set("stall", *nodes)
    course.pause(STALL_SECONDS)
    cluster.storage.heal()
    course.say("  The storage is back.")
    assert cluster.storage.waits(since=began)
    course.train_to(course.iteration + 5)
    costs = [each for each in journal.read() if each["event"] in ("failure", "plan", "restart")]
    assert not costs and course.pids == pids, f"The stall has cost a recovery: {costs}"


def _next_call(course, what, name, part_of_path):
    began = time.monotonic()

    def find():
        calls = course.cluster.storage.calls(since=began)
        return [call for call in calls if call.name == name and part_of_path in call.path]

    return course.until(what, find)[0]
