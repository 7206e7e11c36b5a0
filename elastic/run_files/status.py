"""How a job is doing, as the files of its run say.

Pure: figures and a moment in. A run whose processes were killed says nothing of that, so a job that
should be training counts as silent once its last commit is much longer ago than a step takes.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any

import msgspec

from everstep.elastic.protocol.journal.recovery import PlannedGuest
from everstep.elastic.run_files.job_stats import ENDED, Condition, JobStats
from everstep.elastic.run_files.progress import Progress
from everstep.elastic.run_files.summary import summarize_failures
from everstep.elastic.run_files.time_breakdown import goodput

SILENT_SECONDS, SILENT_STEPS = 60.0, 10
"""A job is silent after so many usual steps without a commit, and not before so many seconds."""
LONGEST_RECOVERY = 900.0
"""Seconds without any entry after which a job that recovers is silent too."""
SHOWN_FAILURES = 5


class Quarantined(msgspec.Struct, frozen=True):
    """A device that is not used until `release_at`, in seconds since the epoch."""

    device: str
    release_at: float
    reason: str


class JobStatus(msgspec.Struct, frozen=True):
    """A job at a moment; `everstep status --json` prints it.

    `since` is when its condition began, `last_commit_at` the time of its newest step, both in
    seconds since the epoch. `step` is the newest one, from 0; -1 before the first. `degrees` are
    active slots by replica and stage, `spares` workers that are ready and have no slot. `failures`
    are the last ones, as in summary.json. `goodput` is the time that the committed steps would have
    taken at full speed over wall time, since the start and of the last hour. `checkpoint` is the
    step of the newest one.
    `time_breakdown` has the seconds in each state. `pods` says what keeps nodes from having an
    agent. `leader` and `standbys` are controllers by name. What is not known is None, or empty: the
    store of a job has no history, and the files of a run do not name controllers. `slowest_nodes`
    are those of the slowest replica of `progress`. Under Megatron's `loop`, snapshots are on
    `snapshot_copies` nodes and are taken every `snapshot_interval` steps, and `script_error` is the
    last exception of the script. `guests` are as in the journal's entry of the plan, and
    `why_no_guests` says why damaged replicas are dropped instead. A job that takes no snapshots has
    0 copies, and `why_no_snapshots`. `replicas` is the size of a job that has a range or was
    scaled, and `wanted_replicas` the size that was asked for, for `wanted_reason`.
    """

    job: str
    condition: Condition
    since: float | None
    reason: str
    step: int
    generation: int
    last_commit_at: float | None
    degrees: tuple[tuple[int, ...], ...]
    vacant: tuple[str, ...]
    spares: tuple[str, ...]
    quarantined: tuple[Quarantined, ...]
    failures: tuple[dict[str, Any], ...]
    goodput: float | None
    goodput_last_hour: float | None
    checkpoint: int | None
    checkpoint_age_seconds: float | None
    time_breakdown: dict[str, float] = msgspec.field(name="ledger")
    pods: tuple[str, ...] = ()
    leader: str | None = None
    standbys: tuple[str, ...] = ()
    progress: Progress | None = None
    slowest_nodes: tuple[str, ...] = ()
    slowest_devices: dict[str, float] = {}
    stragglers: tuple[str, ...] = ()
    hang: str | None = None
    ep_groups: tuple[int, ...] = msgspec.field(default=(), name="teams")
    loop: str = "everstep"
    snapshot_copies: int | None = None
    snapshot_interval: float | None = None
    script_error: str | None = None
    guests: tuple[PlannedGuest, ...] = ()
    why_no_guests: str | None = None
    why_no_snapshots: str | None = None
    replicas: int | None = None
    wanted_replicas: int | None = None
    wanted_reason: str | None = None


def job_status(figures: JobStats, now: float, steps: int | None = None) -> JobStatus:
    """The status at `now`, which is not before any entry, of a job of so many `steps`."""
    condition, since, reason = _condition(figures, now)
    plan, line = figures.plan, figures.line
    saved = max(figures.saved.values(), key=attrgetter("at"), default=None)
    seconds = figures.time_breakdown.seconds(now)
    placed = set(figures.members.values())
    progress = figures.recent.progress(figures.updated.get("train.steps", steps))
    if progress is not None and condition in ENDED:
        progress = msgspec.structs.replace(progress, seconds_left=None)
    slowest = f"replica {progress and progress.slowest_replica} "
    nodes = (
        who.partition("/")[0]
        for place, who in figures.members.items()
        if who and place.startswith(slowest)
    )
    copies, error = plan.snapshot_copies or None if plan else None, figures.script_error
    copies = 0 if figures.why_no_snapshots else copies
    return JobStatus(
        job=figures.job,
        condition=condition,
        since=since,
        reason=reason,
        step=line["step"] if line is not None else -1,
        generation=plan.generation if plan is not None else 0,
        last_commit_at=line["at"] if line is not None else None,
        degrees=tuple(map(tuple, plan.degrees)) if plan is not None else (),
        ep_groups=tuple(plan.ep_groups or ()) if plan is not None else (),
        vacant=tuple(sorted(place for place, who in figures.members.items() if who is None)),
        spares=tuple(who for each in figures.ready.values() for who in each if who not in placed),
        quarantined=tuple(
            Quarantined(device, entry.release_at, entry.reason)
            for device, entry in figures.quarantined.items()
        ),
        failures=tuple(summarize_failures(tuple(figures.told))[-SHOWN_FAILURES:]),
        goodput=goodput(seconds),
        goodput_last_hour=(
            None if condition in ENDED else goodput(figures.seconds_of_last_hour(now))
        ),
        checkpoint=saved.step if saved is not None else None,
        checkpoint_age_seconds=now - saved.at if saved is not None else None,
        time_breakdown={state: round(each, 3) for state, each in seconds.items()},
        pods=tuple(f"node{node}: {why}" for node, why in sorted(figures.pods.items())),
        progress=progress,
        slowest_nodes=tuple(dict.fromkeys(nodes)),
        slowest_devices=dict(figures.slowest),
        stragglers=tuple(each.reason for each in figures.slow.values()),
        hang=f"in step {figures.hang.step}: {figures.hang.reason}" if figures.hang else None,
        loop=figures.loop,
        snapshot_copies=copies,
        snapshot_interval=figures.snapshot_interval if copies else None,
        script_error=f"in step {error.step} on {error.member}: {error.error}" if error else None,
        guests=tuple(plan.guests or ()) if plan is not None else (),
        why_no_guests=figures.why_no_guests,
        why_no_snapshots=figures.why_no_snapshots,
        replicas=figures.replicas,
        wanted_replicas=figures.asked.wanted if figures.asked else None,
        wanted_reason=figures.asked.reason if figures.asked else None,
    )


def _condition(figures: JobStats, now: float) -> tuple[Condition, float, str]:
    """How the job is doing, since when, and why."""
    found = figures.condition, figures.since, figures.reason
    if figures.condition in ENDED:
        return found
    if (slow := figures.slow_user_code) and now < slow.began_at + slow.limit_seconds:
        return Condition(slow.activity), slow.began_at, slow.reason
    # Under Megatron's loop, steps are committed with their snapshots.
    steps = SILENT_STEPS * figures.snapshot_interval
    limit = max(SILENT_SECONDS, steps * figures.time_breakdown.usual_seconds)
    if figures.condition in (Condition.STARTING, Condition.RECOVERING):
        limit = max(limit, LONGEST_RECOVERY)
    if now - max(figures.last_at, figures.waits_until) <= limit:
        return found
    reason = f"it was {figures.condition} then, and has not ended"
    return Condition.SILENT, figures.last_at, reason
