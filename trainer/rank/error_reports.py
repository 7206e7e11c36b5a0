"""Turns the exception that ended a rank's script into a report for the controller."""

from __future__ import annotations

import traceback

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.controller.base.errors import mentions
from everstep.elastic.faults.in_worker import InjectedFault
from everstep.elastic.planning.verdicts import judge_restore
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    ConnectionLost,
    GuestsRefused,
    Quiesced,
    RecoveryChecked,
    ScriptRaised,
    WorkerMessage,
)
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind, RecoveryVerdict
from everstep.elastic.snapshots.client import SnapshotLost
from everstep.health.error_causes import ErrorCause
from everstep.trainer.adapter.own_bugs import bug_in
from everstep.trainer.base import sigterm
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import (
    OWN_EXITS,
    Dismissed,
    GuestUnfit,
    LayoutUnfit,
    Paused,
    PeerLost,
    StateChanged,
    classify,
    describe,
)
from everstep.trainer.base.refusal import MustNotTrain
from everstep.trainer.features.snapshots.snapshots import WeightsNotFinite
from everstep.trainer.features.steps.loop import CheckpointUnusable
from everstep.trainer.hooks import corrections
from everstep.trainer.script import code_archive
from everstep.trainer.script.tracebacks import is_device_error, users_frames

MAX_FRAMES = 12


def ends_worker(error: BaseException) -> bool:
    """Return whether the rank must die of `error`, so that its agent examines the GPU."""
    return is_device_error(error) or isinstance(error, InjectedFault)


def is_scripts(error: BaseException, assignment: RankContext) -> bool:
    """Return whether a rank under torchrun could have had `error` too."""
    ours = StorageUnreadable, CheckpointUnusable, SnapshotLost, WeightsNotFinite, MustNotTrain
    return not (assignment.guest or isinstance(error, (*ours, *OWN_EXITS)) or bug_in(error))


def report_of(error: BaseException, assignment: RankContext, step: int) -> WorkerMessage | None:
    """Return the report for an exception in `step`, or None for a dismissed guest."""
    generation = assignment.plan.generation
    member = assignment.spec.member
    if isinstance(error, Dismissed):
        return None
    if isinstance(error, PeerLost):
        error = error.__cause__ or error
    if isinstance(error, Paused) or sigterm.forwarded.is_set():
        return Quiesced(generation, member, 0.0)
    if isinstance(error, LayoutUnfit):
        kind = RecoveryKind.REDUCED_TP if assignment.plan.guests else RecoveryKind.FEWER_REPLICAS
        verdict = RecoveryVerdict(kind, CheckOutcome.MISMATCH, str(error))
        return RecoveryChecked(generation, member, (verdict,))
    if isinstance(error, StateChanged) and not assignment.config.megatron.is_trusted:
        # The full job may still load the snapshot, which would save its committed steps.
        is_full = assignment.has_all_replicas
        kind = RecoveryKind.SAME_LAYOUT if is_full else RecoveryKind.FEWER_REPLICAS
        plan = assignment.megatron
        verdicts = judge_restore(kind, str(error), plan.verdicts, is_in_place=plan.in_place)
        return RecoveryChecked(generation, member, verdicts)
    if isinstance(error, GuestUnfit):
        cause = classify(error.__context__)[0] if error.__context__ else ErrorCause.SCRIPT
        return GuestsRefused(generation, member, str(error), cause)
    if isinstance(error, StorageUnreadable):
        wanted = assignment.plan.checkpoint or CheckpointId(assignment.plan.resume_step - 1, 0)
        return CheckpointRefused(generation, member, wanted, str(error), is_damaged=False)
    if isinstance(error, CheckpointUnusable):
        assert assignment.plan.checkpoint is not None
        return CheckpointRefused(generation, member, assignment.plan.checkpoint, describe(error))
    if (
        isinstance(error, SnapshotLost)
        and assignment.megatron.folder
        and assignment.megatron.restore
    ):
        # No agent holds this snapshot, so no agent would report the damage.
        on_disk = CheckpointId(
            assignment.megatron.restore.step, assignment.megatron.restore.generation
        )
        return CheckpointRefused(generation, member, on_disk, describe(error), is_snapshot=True)
    cause, text = classify(error)
    if cause.is_of_network:
        return ConnectionLost(generation, member, text, cause)
    if bug := bug_in(error):
        return ScriptRaised(
            generation,
            member,
            step,
            bug.summary,
            bug.traceback,
            cause,
            bug_in=bug.feature,
            why_hooks=corrections.why_needed(step),
        )
    lines = traceback.format_list(users_frames(error)[-MAX_FRAMES:])
    shown = "".join(["Traceback (most recent call last):\n", *lines, text])
    step = error.step if isinstance(error, WeightsNotFinite) else step
    code = code_archive.current()
    return ScriptRaised(
        generation,
        member,
        step,
        text,
        shown,
        cause,
        why_hooks=corrections.why_needed(step),
        is_in_read=code is not None and mentions(code.start.read_error, text),
        has_seen_load_flags=corrections.has_seen_load_flags,
    )
