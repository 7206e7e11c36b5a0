"""The one decision after a failed plan: change something, then wait, and halt last.

The first row of `TABLE` that applies decides. docs/decisions.md prints it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from typing import Final, NamedTuple

from msgspec.structs import replace

from everstep.elastic.controller.base.errors import CANNOT_SAVE, REMEDIES, mentions
from everstep.elastic.controller.policy.case import Case, suspected_gpus, ways_around_bug
from everstep.elastic.controller.policy.history import (
    LOSSES,
    MEMORY_STEPS,
    OF_KEPT_PROCESSES,
    OUTAGES,
    Circumstances,
)
from everstep.elastic.controller.policy.network import (
    affordable_loss,
    calm_seconds,
    next_trial,
    usual_gap,
)
from everstep.elastic.controller.policy.plain_command import reason_to_halt
from everstep.elastic.controller.workers.bans import DAY, GROWTH, Bans, banned_gpus, grown, timed
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.attempts import Attempt, Decision, Error, ErrorKind, Response
from everstep.elastic.protocol.bans import REPORT_BUG, STANDBY_CONTEXTS, Ban, Source, Subject
from everstep.health.error_causes import OF_CONNECTING, peer_in
from everstep.health.formatting import counted, duration

MAX_RECOVERIES: Final = 64
FIRST_PAUSE_SECONDS = 2.0
LONGEST_PAUSE_SECONDS = 60.0
SIZE_ATTEMPTS = 2
SAVE_ATTEMPTS = 3
LOAD_ATTEMPTS: Final = 3
TRIAL_GAPS: Final = 4
"""The length of a trial without some nodes, as a multiple of the time between the failures."""
_LEVELS: Final = (Subject.REDUCED_TP, Subject.FEWER_REPLICAS, Subject.SNAPSHOTS)


def decide(attempts: Sequence[Attempt], bans: Bans, now: float, job: Circumstances) -> Decision:
    """Return the response to the last of a job's failed `attempts`."""
    case = Case(attempts, job, bans, now)
    decisions = (row.decide(case) for row in TABLE)
    decision = next(decision for decision in decisions if decision is not None)
    if decision.response in (Response.BAN, Response.PAUSE) and (case.series or case.is_fruitless):
        # Once is enough for a series, whose later attempts add only a few steps.
        return replace(decision, save_step=(case.series or case.stuck)[0].committed)
    return decision


# The rows. Each returns None if it does not apply.


def _use_new_processes(case: Case) -> Decision | None:
    error = case.latest.error
    if error.kind not in OF_KEPT_PROCESSES:
        return None
    where = f"on {error.member.device}, " if error.member else ""
    ban = case.new_ban(Subject.IN_PLACE, f"{where}{error.text}")
    recoveries = int(grown(1, GROWTH, ban.times - 1, MAX_RECOVERIES))
    if error.kind is ErrorKind.STUCK_ABORT and ban.times == 1:
        recoveries = 0
    return _banning(replace(ban, until=None, recoveries=recoveries))


def _revert_update(case: Case) -> Decision | None:
    return Decision(Response.REVERT_UPDATE) if case.latest.tried_update else None


def _write_snapshot(case: Case) -> Decision | None:
    saves = case.in_a_row(lambda attempt: attempt.only_saved)
    error = case.latest.error
    if not saves:
        return None
    if error.kind in (ErrorKind.EXCEPTION, ErrorKind.STORAGE):
        reason = error.text if error.is_bug else f"the script raised {error.text}"
        return Decision(Response.WRITE_SNAPSHOT, reason)
    if case.is_repeated:
        return Decision(Response.WRITE_SNAPSHOT, case.describe(case.alike))
    if len(saves) >= SAVE_ATTEMPTS:
        return Decision(Response.WRITE_SNAPSHOT, f"{len(saves)} attempts failed")
    return Decision()


def _halt_with_first_error(case: Case) -> Decision | None:
    first = case.job.error_with_hooks
    error = case.latest.error
    if not (first and case.job.is_at_start_of_launch) or error.kind in (*LOSSES, ErrorKind.STORAGE):
        return None
    if mentions(first, error.text):
        return Decision(Response.HALT, f"{first}; the error also occurs without everstep's hooks")
    if case.has_restarts_left and not error.is_refusal:
        # torchrun would have met only this error, and would try again.
        return None
    other = case.describe([case.latest])
    return Decision(Response.HALT, f"{first}; the job also fails without everstep's hooks: {other}")


def _halt_for_error_of_read(case: Case) -> Decision | None:
    error = case.latest.error
    if not (error.is_in_read and case.job.is_at_start_of_launch) or error.kind in OUTAGES:
        return None
    # Each node reads the script itself, and one among several may lack a package or a mount.
    nodes = {device.node for attempt in case.alike for device in attempt.error.devices}
    if len(nodes) == 1 and len(case.job.gpus_of(nodes)) < len(case.job.devices):
        return None
    if len(case.alike) <= case.job.limits.max_restarts:
        return _use_restarts(case) or Decision()
    remedy = "reading the script has met this error too, so fix the script or its environment"
    return Decision(Response.HALT, f"{case.describe(case.alike)}; {remedy}")


def _halt_if_refused(case: Case) -> Decision | None:
    error = case.latest.error
    return Decision(Response.HALT, error.text) if error.is_refusal else None


def _halt_at_limit(case: Case) -> Decision | None:
    most = max(case.job.limits.max_recoveries, case.job.limits.max_restarts)
    if case.job.recoveries < most or case.latest.error.is_bug:
        return None
    why = f"after {most} recoveries; raise health.max_recoveries to continue"
    return Decision(Response.HALT, f"{case.describe([case.latest])}, {why}")


def _revert_size(case: Case) -> Decision | None:
    tries = case.in_a_row(lambda it: it.tried_size and it.committed == case.latest.committed)
    if len(tries) >= SIZE_ATTEMPTS:
        return Decision(Response.REVERT_SIZE, case.describe(tries))
    return Decision() if tries else None


def _avoid_bug(case: Case) -> Decision | None:
    latest = case.latest
    job = case.job
    if not latest.error.is_bug:
        return None
    banned = {ban.feature for ban in case.bans.active}
    feature = next((it for it in ways_around_bug(case) if it and it not in banned), "")
    is_again = job.bug_after is not None and latest.committed <= job.bug_after + MEMORY_STEPS
    if not (is_again or job.is_at_start_of_run or feature == STANDBY_CONTEXTS):
        # A rare race is not worth a feature.
        return Decision()
    if not feature and latest.error.why_hooks:
        return Decision(Response.HALT, reason_to_halt(latest.error.text, latest.error.why_hooks))
    if not feature:
        return Decision(Response.HALT, latest.error.text, drops_hooks=True)
    ban = Ban(
        subject=Subject(feature) if feature in _LEVELS else Subject.FEATURE,
        source=Source.BUG,
        reason=latest.error.text,
        remedy=REPORT_BUG,
        generation=latest.generation,
        feature=feature,
    )
    return _banning(ban)


def _leave_bad_nodes(case: Case) -> Decision | None:
    names = set(map(str, case.job.gpus_of(case.job.bad_nodes)))
    tested = [ban for ban in case.bans.active if ban.source is Source.PAIR_TEST]
    banned = banned_gpus(tested)
    for ban in tested if case.is_explained else ():
        if not names.isdisjoint(ban.devices) and case.job.throughput_without(banned):
            return _banning(ban)
    return None


def _halt_for_setup(case: Case) -> Decision | None:
    if not (case.has_never_trained and case.is_repeated) or case.job.bad_nodes:
        return None
    remedy = _remedy_for_setup(case.alike[0].error, case.job.addresses)
    if not remedy:
        return None
    reason = f"{case.describe(case.alike)}; the run has never trained, {remedy}"
    return _use_restarts(case) or Decision(Response.HALT, reason, drops_hooks=case.suspects_hooks)


def _remedy_for_setup(error: Error, addresses: Mapping[int, str]) -> str:
    """Return what to do about an error that a wrong setup would cause, or else ""."""
    cannot_connect = error.kind is ErrorKind.CONNECTION and OF_CONNECTING.search(error.text)
    if not cannot_connect or error.member is None:
        return "so check NCCL's setup, if need be with NCCL_DEBUG=INFO" if error.is_of_nccl else ""
    node = error.member.device.node
    own = f"node{node} ({addresses[node]})" if node in addresses else f"node{node}"
    return (
        f"and {own} cannot connect to {peer_in(error.text) or 'the others'}, so set "
        "cluster.network to an interface or subnet on which all ports are open between the nodes, "
        "and make GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME agree with it if you set them"
    )


def _ban_microbatch_group(case: Case) -> Decision | None:
    latest = case.latest
    if latest.error.kind is not ErrorKind.MEMORY or not latest.microbatch_group:
        return None
    reason = f"groups of {latest.microbatch_group} microbatches ran out of memory"
    return _banning(replace(case.new_ban(Subject.MICROBATCH_GROUP, reason), until=case.now + DAY))


def _ban_guests(case: Case) -> Decision | None:
    latest = case.latest
    series = case.series
    if not latest.had_guests or latest.error.kind is ErrorKind.STORAGE:
        return None
    if any(ban.subject is Subject.REDUCED_TP for ban in case.bans.active):
        # A rank has refused them, so the next plan differs already.
        return Decision()
    is_suspect = bool(series) and all(attempt.had_guests for attempt in series)
    # An outage fails with any layout, and may hide an error that only guests have.
    may_help = case.outage_since is not None or all(it.missing_gpus for it in case.alike)
    if not (is_suspect or (may_help and (case.takes_fresh_look or case.is_hopeless))):
        return None
    reason = f"while the job had guests, {case.describe(series or case.stuck)}"
    ban = case.new_ban(Subject.REDUCED_TP, reason)
    return _banning(replace(ban, remedy="fix that error, or wait until guests are tried again"))


def _ban_failing_groups(case: Case) -> Decision | None:
    series = case.series
    if not series or case.latest.error.kind is ErrorKind.STORAGE:
        return None
    if not all(attempt.microbatch_group for attempt in series):
        return None
    reason = f"with other microbatch groups than the script's, {case.describe(series)}"
    return _banning(case.new_ban(Subject.MICROBATCH_GROUP, reason))


def _ban_layout(case: Case) -> Decision | None:
    latest = case.latest
    error = case.latest.error
    # A step that also fails with all GPUs says nothing about the layout.
    if latest.had_guests or not all(attempt.missing_gpus for attempt in case.in_same_step):
        return None
    no_smaller = [it for it in case.alike if it.missing_gpus and it.gpus >= latest.gpus]
    if len(no_smaller) < 2 or len(case.alike) <= case.job.limits.max_restarts:
        return None
    gpus = counted(latest.gpus, "GPU")
    has_worked = any(attempt.has_trained for attempt in case.alike)
    if error.kind is ErrorKind.MEMORY:
        reason = f"it ran out of memory on {gpus} ({error.text})"
        remedy = REMEDIES[error.kind]
    elif case.is_hopeless and not (has_worked or error.kind in OUTAGES or suspected_gpus(case)):
        reason = f"on {gpus}, {case.describe(case.alike)}"
        remedy = "fix that error, or add spares"
    else:
        return None
    is_largest = latest.replicas >= case.job.most_when_shrunken
    ban = case.new_ban(Subject.FEWER_REPLICAS if is_largest else Subject.SMALL_LAYOUTS, reason)
    if any(old.overlaps(ban) and old.replicas >= latest.replicas for old in case.bans.active):
        return None
    return _banning(replace(ban, remedy=remedy, replicas=latest.replicas, until=case.now + DAY))


def _ban_gpus(case: Case) -> Decision | None:
    # A GPU that keeps hanging stays a suspect in an outage, which the test may only seem to show.
    is_excused = case.is_explained and case.latest.error.kind is ErrorKind.CONNECTION
    suspects = [] if is_excused else suspected_gpus(case)
    if not suspects:
        return None
    ban = case.new_ban(Subject.GPUS, case.describe(case.series or case.alike), suspects)
    is_of_mounts = case.latest.error.kind is ErrorKind.STORAGE
    remedy = "check the mounts there" if is_of_mounts else "run `everstep health check` there"
    return _banning(replace(ban, remedy=remedy))


def _set_snapshot_aside(case: Case) -> Decision | None:
    loads = case.failed_loads
    if not loads or _may_load_later(case):
        return None
    is_same_twice = len(loads) >= 2 and loads[-2:] == case.alike[-2:]
    if len(loads) < LOAD_ATTEMPTS and (case.latest.error.kind in OUTAGES or not is_same_twice):
        return Decision() if case.is_hopeless else None
    reason = case.describe(loads)
    if not case.job.has_checkpoint:
        remedy = (
            "the run has no checkpoint to go back to, so fix that error, or resume with the "
            "command and the code that took the snapshot"
        )
        return _use_restarts(case) or Decision(Response.HALT, f"{reason}; {remedy}")
    if not case.job.loads_own_snapshot:
        return Decision(reason=reason, sets_snapshot_aside=True)
    if case.latest.error.kind is ErrorKind.CRASH and (restart := _use_restarts(case)):
        # The script builds its data loaders meanwhile, and may have crashed there.
        return restart
    # Its next snapshots would fare no better, and a stop would write one instead of a checkpoint.
    ban = replace(
        case.new_ban(Subject.SNAPSHOTS, reason),
        remedy="fix that error, or shorten --save-interval",
        until=case.now + DAY,
        feature=Subject.SNAPSHOTS.value,
    )
    return replace(_banning(ban), sets_snapshot_aside=True)


def _may_load_later(case: Case) -> bool:
    """Return whether the snapshot may load after an outage, on other nodes or with all GPUs."""
    kind = case.latest.error.kind
    if case.is_explained or _await_other_gpus(case):
        return True
    if kind in OUTAGES:
        return case.awaits_end_of_outage and kind not in case.job.errors_without_outage
    is_shrunken = all(attempt.missing_gpus for attempt in case.failed_loads)
    return case.awaits_end_of_outage or (is_shrunken and not case.is_hopeless)


def _try_without_nodes(case: Case) -> Decision | None:
    job = case.job
    latest = case.latest
    if not case.may_be_network or case.is_explained or (case.is_hopeless and case.is_fruitless):
        return None
    if case.has_never_trained:
        # With a wrong setup, one node alone may well train, and hide the mistake.
        return None
    usual = usual_gap(job.network)
    calm = calm_seconds(job.network)
    gap = max(usual, calm) if latest.has_trained or not job.sees_steps else 0.0
    banned = banned_gpus(case.bans.active)

    def can_afford(nodes: Set[int]) -> bool:
        least = job.throughput_without(banned) * (1 - affordable_loss(gap, latest.gpus))
        throughput = job.throughput_without(banned | job.gpus_of(nodes))
        return throughput > 0 and throughput >= least

    trial = next_trial(job.network, can_afford)
    if trial is None:
        return None
    nodes, which = trial
    ban = Ban(
        subject=Subject.GPUS,
        source=Source.TRIAL,
        reason=f"it tries without {which}, as this keeps coming back: {case.describe([latest])}",
        remedy="if that helps, have their links checked",
        devices=tuple(map(str, sorted(job.gpus_of(nodes)))),
        generation=latest.generation,
    )
    # It is a relapse only if the same nodes were left out, and fail soon after their return.
    is_soon = calm <= max(job.limits.flap_window_seconds, TRIAL_GAPS * usual)
    same = [it for it in case.bans.expired if is_soon and it.devices == ban.devices]
    seconds = max(job.limits.flap_window_seconds, TRIAL_GAPS * gap)
    return _banning(timed(ban, same, seconds, case.now))


def _wait_out(case: Case) -> Decision | None:
    if not case.awaits_end_of_outage or not (case.keeps_failing or len(case.series) >= 3):
        return None
    left = case.patience_left(case.now)
    return _pausing(case, f"the job keeps trying for {duration(round(left))}")


def _await_other_gpus(case: Case) -> Decision | None:
    names = set(map(str, case.latest.error.devices))
    for ban in case.bans.active if names and case.is_repeated else ():
        if ban.generation and names.issubset(ban.devices):
            since = [it.error.at for it in case.alike if it.generation > ban.generation]
            if since and case.now < since[0] + case.job.return_seconds:
                return _pausing(case, f"the job has no other GPUs than {ban.what} yet")
    return None


def _use_restarts(case: Case) -> Decision | None:
    if not (case.keeps_failing and case.has_restarts_left):
        return None
    most = case.job.limits.max_restarts
    return _pausing(case, f"restart {len(case.counted)} of {most} follows")


def _try_without_snapshots(case: Case) -> Decision | None:
    job = case.job
    is_crash = case.latest.error.kind is ErrorKind.CRASH
    if not (case.keeps_failing and is_crash and case.suspects_hooks and job.takes_snapshots):
        return None
    if job.is_at_start_of_launch and job.can_drop_hooks:
        # One attempt without any hooks covers this one.
        return None
    ban = Ban(
        subject=Subject.SNAPSHOTS,
        source=Source.BUG,
        reason=f"with snapshots, {case.describe(case.counted)}",
        remedy=f"start the job again, and if it trains only without snapshots, {REPORT_BUG}",
        generation=case.latest.generation,
        feature=Subject.SNAPSHOTS.value,
    )
    return Decision(Response.BAN, f"{ban.reason}; if that helps, {REPORT_BUG}", ban)


def _try_without_hooks(case: Case) -> Decision | None:
    halt = _halt(case)
    if halt and case.suspects_hooks:
        reason = f"{CANNOT_SAVE}{halt.reason}" if case.fails_in_save else halt.reason
        return replace(halt, reason=reason, drops_hooks=True)
    return None


def _halt(case: Case) -> Decision | None:
    if not case.keeps_failing:
        return None
    parts = [case.describe(case.counted)]
    if case.job.bad_nodes:
        names = ", ".join(few(f"node{node}" for node in sorted(case.job.bad_nodes)))
        parts.append(f"the job cannot do without {names}, which failed the network test")
    if case.is_bad_peer_access:
        remedy = "look for a kernel with a wrong address on another GPU, or have NVLink checked"
        return Decision(Response.HALT, "; ".join([*parts, remedy]))
    if case.outage_since is not None:
        tried = duration(round(case.now - case.outage_since))
        parts.append(f"the job has tried for {tried} (checkpoint.timeout_seconds)")
    if not case.is_repeated:
        parts.append("see the journal for the causes, or raise health.max_fruitless_recoveries")
    else:
        otherwise = "fix that, or allow more attempts with --max-restarts"
        parts.append(REMEDIES.get(case.latest.error.kind, otherwise))
    return Decision(Response.HALT, "; ".join(parts))


class Row(NamedTuple):
    """A row of the table. The two texts are those of the manual."""

    when: str
    then: str
    decide: Callable[[Case], Decision | None]


TABLE: Final = (
    Row(
        "A [recovery in place](recovery.md#recovery-in-place) failed, or a rank hung while it "
        "aborted NCCL.",
        f"Give all ranks new processes for one recovery, next time for {GROWTH}, and so on up to "
        f"{MAX_RECOVERIES}. The first such hang replaces only that rank. Neither counts as a "
        "repeated error.",
        _use_new_processes,
    ),
    Row(
        "The job failed while it was trying an "
        "[update](resume.md#change-flags-or-code-while-the-job-runs).",
        "Go back to the old command, and forget the failure.",
        _revert_update,
    ),
    Row(
        "The job is ending, and the ranks that it restarted to save a checkpoint have failed.",
        f"Try up to {SAVE_ATTEMPTS} times, but not after an exception or a repeated error. Then "
        "write the snapshot to disk instead.",
        _write_snapshot,
    ),
    Row(
        "The job is [trying without hooks](recovery.md#errors-in-everstep-itself), and fails.",
        "Halt with the first error. A new error gets its `--max-restarts` restarts before that.",
        _halt_with_first_error,
    ),
    Row(
        "The ranks fail at the start with an error that the "
        "[read of the script](torchrun.md#how-everstep-reads-a-script) has met too, and not just "
        "on one node of several.",
        "After `--max-restarts` restarts, halt. No GPU is suspected.",
        _halt_for_error_of_read,
    ),
    Row(
        "The script ignores `RANK` or `WORLD_SIZE`, or its "
        "[inputs were edited](resume.md#edits-without-an-update) and cannot be put back.",
        "Save and halt.",
        _halt_if_refused,
    ),
    Row(
        "The job has had `health.max_recoveries` recoveries, and at least `--max-restarts`.",
        "Save and halt. Planned changes and the attempts after a pause do not count.",
        _halt_at_limit,
    ),
    Row(
        "The job was [resized](resume.md#scale-up-or-down), and failed before it committed an "
        "iteration.",
        f"After {SIZE_ATTEMPTS} attempts, go back to the old size, and forget the failures.",
        _revert_size,
    ),
    Row(
        "[everstep's own code](recovery.md#errors-in-everstep-itself) raised an unexpected error.",
        "Continue without the feature that raised it. This uses up no restart.",
        _avoid_bug,
    ),
    Row(
        "The [pair test](recovery.md#hangs-stragglers-and-broken-links) has found bad nodes, and "
        "the job can train without them.",
        "Continue without them.",
        _leave_bad_nodes,
    ),
    Row(
        "The run has never trained, its ranks keep failing to connect or with an error of NCCL, "
        "and the pair test names no node.",
        "After `--max-restarts` restarts, try without hooks, and then halt with the reason.",
        _halt_for_setup,
    ),
    Row(
        "A shrunken pipeline ran out of memory with [larger microbatch "
        "groups](reduced-tp.md#fewer-replicas).",
        "Keep the script's group size for a day.",
        _ban_microbatch_group,
    ),
    Row(
        "The same error, other than a storage error, came back with a replica at "
        "[reduced TP](reduced-tp.md) each time. Or a job with such a replica is about to halt.",
        "Ban reduced TP, and drop that replica.",
        _ban_guests,
    ),
    Row(
        "Such an error came back, each time in a shrunken pipeline with changed microbatch groups.",
        "Ban these groups, and with them the recomputation that freed memory for them.",
        _ban_failing_groups,
    ),
    Row(
        f"While GPUs were missing, it ran out of memory twice within {MEMORY_STEPS} iterations, "
        "or is about to halt for an error that kept it from committing any iteration.",
        "Once the error has had `--max-restarts` restarts, ban that layout and all smaller ones "
        "for a day, and wait for GPUs.",
        _ban_layout,
    ),
    Row(
        "An error came back on the same GPUs or nodes, but not on most, and the job can train "
        "without them. Once is enough if their last ban ended less than a day ago.",
        "Ban them. After a storage error, ban their whole nodes.",
        _ban_gpus,
    ),
    Row(
        "The ranks failed to [load a snapshot](recovery.md#storage-fails) "
        f"{LOAD_ATTEMPTS} times, or twice with the same exception or crash, and no outage "
        "explains it.",
        "Set it aside, and load the newest checkpoint. Without one, halt after `--max-restarts` "
        "restarts.",
        _set_snapshot_aside,
    ),
    Row(
        "The run has trained, hangs or lost connections keep coming back, and the pair test passes "
        "or cannot run.",
        "Train [without the suspects in turn](recovery.md#hangs-stragglers-and-broken-links).",
        _try_without_nodes,
    ),
    Row(
        "The job keeps failing with storage errors, lost connections or hangs, or with any "
        "exception after a storage error in the same iteration.",
        "Retry for 30 minutes (`checkpoint.timeout_seconds`), with a pause that doubles from "
        f"{FIRST_PAUSE_SECONDS:g} s to {LONGEST_PAUSE_SECONDS:g} s.",
        _wait_out,
    ),
    Row(
        "It keeps failing on banned GPUs, which it has had to use because others are gone.",
        "Pause in the same way and try again, for `cluster.return_timeout_seconds`.",
        _await_other_gpus,
    ),
    Row(
        "It keeps failing, and has had fewer than `--max-restarts` restarts for this error.",
        "Pause in the same way, and try again.",
        _use_restarts,
    ),
    Row(
        "It has trained, and keeps failing with a CUDA error or a crash.",
        "Try once without snapshots.",
        _try_without_snapshots,
    ),
    Row(
        "That has not helped. Or it keeps failing in a save, or before this launch's first "
        "iteration, with anything but a storage error or a NaN.",
        "Save, and try once at the level `restarts`, if your plain command would resume the run.",
        _try_without_hooks,
    ),
    Row(
        "It keeps failing.",
        "Save and halt with the first error.",
        _halt,
    ),
    Row("Anything else.", "Recover at once.", lambda _: Decision()),
)


def _banning(ban: Ban) -> Decision:
    return Decision(Response.BAN, ban.reason, ban)


def _pausing(case: Case, outlook: str) -> Decision:
    seconds = grown(FIRST_PAUSE_SECONDS, 2, len(case.counted) - 2, LONGEST_PAUSE_SECONDS)
    # Someone who has shortened the job's patience wants several attempts within it.
    seconds = min(seconds, case.job.patience_seconds / 10)
    reason = f"{case.describe(case.counted)}; {outlook}"
    return Decision(Response.PAUSE, reason, retry_at=case.now + seconds)
