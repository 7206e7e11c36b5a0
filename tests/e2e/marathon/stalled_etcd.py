"""The trouble of an etcd whose leader is held up for longer than a lease."""

from contextlib import suppress

import psutil

from tests.support.etcd_members import LEASE_SECONDS, stall_leader

REVOKED = "etcd_debugging_server_lease_expired_total"
STALLS = 3
"""Whether the old leader revokes leases depends on a race among its threads."""


def _revoked_by_each(members):
    with suppress(OSError, psutil.Error):
        return {each: each.metric(REVOKED) for each in members}
    return None


def stall_etcd(course, _rng):
    cluster = course.cluster
    journal = cluster.follow_journal()
    pids = dict(course.pids)
    for _ in range(STALLS):
        # After an earlier trouble, a member may still be starting.
        before = course.until("etcd's members", lambda: _revoked_by_each(cluster.etcd_members()))
        members = list(before)
        leader = stall_leader(members, lambda: course.pause(1.5 * LEASE_SECONDS))
        course.pause(1.5 * LEASE_SECONDS)
        revoked = leader.metric(REVOKED) - before[leader]
        course.say(f"  The stalled one of {len(members)} members has revoked {revoked:g} leases.")
        if revoked:
            break
    course.train_to(course.iteration + 3)
    costs = [each for each in journal.read() if each["event"] in ("failure", "plan", "restart")]
    assert not costs and course.pids == pids, f"The stall has cost a recovery: {costs}"
