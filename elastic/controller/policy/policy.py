"""Keeps a job's failed attempts and bans in the store, and applies the table to each failed plan.

The record is written before the plan that it affects, and each plan is judged once. So a new leader
neither forgets a failure nor counts it twice, and continues a pause where the last one left it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from typing import Any

from msgspec.structs import replace

from everstep.elastic.controller.base.errors import OF_SOFTWARE, mentions
from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.policy import network
from everstep.elastic.controller.policy.case import is_cleared
from everstep.elastic.controller.policy.evidence import FailureEvidence
from everstep.elastic.controller.policy.history import (
    LOSSES,
    OF_KEPT_PROCESSES,
    OUTAGES,
    Circumstances,
    History,
)
from everstep.elastic.controller.policy.pair_tests import PairTests
from everstep.elastic.controller.policy.plain_command import why_no_attempt
from everstep.elastic.controller.policy.restrictions import throughput_without
from everstep.elastic.controller.policy.table import decide
from everstep.elastic.controller.state.job import Job
from everstep.elastic.controller.workers.bans import DAY, banned_gpus, timed
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.protocol.attempts import (
    Attempt,
    Decision,
    Error,
    ErrorKind,
    FailureRecord,
    Response,
)
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.journal.failures import (
    AttemptFailedEntry,
    BansEntry,
    QuarantineOverEntry,
    RetryEntry,
    SnapshotNotLoadedEntry,
)
from everstep.elastic.protocol.journal.recovery import GuestsRefusedEntry, InPlaceFailedEntry
from everstep.elastic.protocol.pair_tests import PairTested
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId
from everstep.health.pair_test import PairTestOutcome, PairTestVerdict

_LIKELY_TO_REPEAT = (*OF_SOFTWARE, ErrorKind.EXCEPTION, ErrorKind.STORAGE, ErrorKind.RESULT)


class FailurePolicy:
    """The stored `record` of `job`. `findings` returns the bans that its other parts impose."""

    def __init__(
        self,
        job: Job,
        record: FailureRecord,
        findings: Callable[[], Iterable[Ban]] = tuple,
    ) -> None:
        self._job = job
        self._bans = job.bans
        self._findings = findings
        self.record = self._stored = record
        # The last leader may not have lived to journal its latest change.
        self._journaled: tuple[Ban, ...] | None = None if record.has_banned else ()
        self._test: PairTests | None = None
        self.evidence = FailureEvidence(job, lambda: self.record.attempts)
        if record.generation == self._job.planned and record.error is not None:
            self.evidence.add(record.error)

    @property
    def _previous(self) -> int:
        return max(self._job.plans.keys() - {self._job.planned}, default=0)

    def _change(self, **fields: Any) -> None:
        self.record = replace(self.record, **fields)

    def store(self) -> list[Effect]:
        """Write what has changed to the store and the journal."""
        self._change(bans=self._bans.active, expired=self._bans.expired)
        first = self.evidence.first
        if first is not None and first is not self.record.error and self.decision is None:
            self._change(generation=self._job.planned, error=first, decision=None)
        if self._bans.active and not self.record.has_banned:
            self._change(has_banned=True)
        effects: list[Effect] = []
        if self.record != self._stored:
            effects.append(Send(self.record))
        if self._bans.active != self._journaled:
            effects.append(BansEntry(bans=self._bans.active))
        self._stored = self.record
        self._journaled = self._bans.active
        return effects

    # Failed plans.

    @property
    def decision(self) -> Decision | None:
        """The response to the end of the latest plan, once that has been judged."""
        return self.record.decision if self.record.generation == self._job.planned else None

    def why_new_processes(self) -> str:
        """Return why the latest plan's error rules out a recovery in place, or ""."""
        if (history := self._history()) is None:
            return ""
        error = history.latest.error
        if error.kind is ErrorKind.IN_PLACE:
            return f"the recovery in place failed: {error.text}"
        if error.kind in _LIKELY_TO_REPEAT or history.is_repeated:
            return "only new processes can show whether the error repeats"
        return ""

    def patience_left(self, now: float) -> float:
        """Return the seconds for which the job will still wait out the present outage."""
        history = self._history()
        return history.patience_left(now) if history else 0.0

    def _history(self) -> History | None:
        """Return the attempts up to the latest plan, or None if that has had no error."""
        if (error := self.evidence.error()) is None:
            return None
        earlier = [it for it in self.record.attempts if it.generation < self._job.planned]
        latest = self._attempt(error, self._job.commits.newest)
        return History([*earlier, latest], self._circumstances())

    def judge(
        self,
        committed: int,
        now: float,
        leaving: Error | None = None,
        *,
        is_unrelated: bool = False,
    ) -> list[Effect]:
        """Decide what follows the latest plan, whose ranks have stopped after step `committed`.

        `leaving` says what went wrong when they tried to keep their processes. With `is_unrelated`,
        the plan's failure is compared with neither earlier nor later ones.
        """
        job = self._job
        plan = self._job.plan
        if plan is None or self.decision is not None:
            return []
        if plan.is_in_place and job.has_trained:
            # A stuck abort on the way into this very plan still counts.
            self._bans.forgive({Subject.IN_PLACE}, range(self._previous))
        if is_unrelated:
            self._change(has_run_long=True)
            # An attempt without hooks may take hours to reach the same error, each time.
            first = self.evidence.first
            is_unrelated = not (first and mentions(job.shape.megatron.error_with_hooks, first.text))
        self._note_newcomers()
        self._ban_tested_nodes(now)
        error = self.evidence.error()
        decision = Decision()
        entries = []
        if error is None and job.announced is not None and job.announced.urgent:
            error = Error(ErrorKind.HANDLED, job.announced.cause, now)
        if error is not None and error.kind in OF_KEPT_PROCESSES:
            leaving = error
            error = None
        if leaving is not None:
            entries += self._judge_processes(self._attempt(leaving, committed), now)
        if error is not None and not error.is_rerun:
            attempt = self._attempt(error, committed)
            earlier = () if is_unrelated else self.record.attempts
            decision = self._judge([*earlier, attempt], now)
            entries += _entries(attempt, decision, self.checkpoint, now)
        if is_unrelated:
            self._change(attempts=())
        self._change(generation=plan.generation, error=self.evidence.first, decision=decision)
        return self.store() + entries

    def _judge_processes(self, attempt: Attempt, now: float) -> list[Effect]:
        ban = decide([attempt], self._bans, now, self._circumstances()).ban
        assert ban is not None
        self._bans.add(ban)
        if not ban.recoveries:
            self._bans.expire([ban])
            return []
        is_of_plan = self.evidence.error() == attempt.error
        entry = InPlaceFailedEntry(
            generation=attempt.generation if is_of_plan else self._job.generation,
            reason=ban.reason,
            restarts_seconds=0.0,
            recoveries=ban.recoveries,
        )
        return [entry]

    def _judge(self, attempts: Sequence[Attempt], now: float) -> Decision:
        history = History(attempts, self._circumstances())
        self._bans.forget(lambda ban: is_cleared(ban, history))
        if history.may_be_network:
            self._note_network_failure(history)
        # A job that cannot spare all banned GPUs avoids the last ones, so those that failed again.
        failed = set(map(str, history.latest.error.devices))
        bans = sorted(self._bans.active, key=lambda ban: not failed.isdisjoint(ban.devices))
        self._bans.active = tuple(bans)
        decision = decide(attempts, self._bans, now, self._circumstances())
        is_stuck = decision.response in (Response.PAUSE, Response.HALT)
        if self._job.ending is not None and (is_stuck or decision.sets_snapshot_aside):
            decision = Decision()
        attempts = history.worth_keeping()
        if decision.response in (Response.REVERT_UPDATE, Response.REVERT_SIZE):
            attempts = tuple(it for it in attempts if not (it.tried_update or it.tried_size))
        if decision.sets_snapshot_aside:
            # The snapshot explains these failures, so their other suspects are cleared.
            loads = {attempt.generation for attempt in history.failed_loads}
            attempts = tuple(it for it in attempts if it.generation not in loads)
            self._bans.forgive(set(Subject), loads)
        self._change(attempts=attempts)
        if history.fails_in_save and (decision.drops_hooks or history.latest.only_saved):
            self._change(cannot_save=True)
        if history.latest.error.is_bug and not history.latest.tried_size:
            # A bug of ours must not use up the restarts that the script's errors would get.
            self._change(
                attempts=tuple(it for it in attempts if not it.error.is_bug),
                bug_after=history.latest.committed,
                drops_hooks=self.record.drops_hooks or decision.drops_hooks,
            )
        elif decision.drops_hooks:
            self._change(suspects_hooks=True)
        elif decision.response is not Response.PAUSE:
            self._change(recoveries=self.record.recoveries + 1)
            self._job.rates.record_failure()
        if decision.ban is not None:
            self._bans.add(decision.ban)
            if not history.latest.has_trained:
                # The suspect also explains why the plan before failed in place.
                self._bans.forgive({Subject.IN_PLACE}, {self._previous})
        return decision

    def suspect_saves(self) -> None:
        """Have the job try without hooks once it ends, because its saves are refused."""
        self._change(suspects_hooks=True, cannot_save=True)

    def _is_in_save(self, plan: Plan, error: Error) -> bool:
        job = self._job
        # A rank that crashes says nothing, but these have nothing else to do.
        only_saves = plan.megatron.saves_first and job.ran == plan.generation
        is_saving = only_saves or job.saves.ended_plan == plan.generation
        others = *LOSSES, *OUTAGES, *OF_KEPT_PROCESSES
        return is_saving and error.kind not in others and not error.is_in_load

    def _attempt(self, error: Error, committed: int) -> Attempt:
        job = self._job
        plan = self._job.plan
        assert plan is not None
        is_new_size = job.scaling.size_before(job.shape) is not None and job.ending is None
        size = plan.full_replicas or job.shape.replicas
        return Attempt(
            generation=plan.generation,
            error=replace(error, is_in_save=True) if self._is_in_save(plan, error) else error,
            committed=committed,
            has_trained=job.has_trained,
            replicas=len(plan.full_tp_replicas),
            gpus=len(plan.placement),
            missing_gpus=max(0, size * job.shape.tensor * job.shape.stages - len(plan.placement)),
            had_guests=bool(plan.guests),
            microbatch_group=max(plan.megatron.microbatch_group, plan.megatron.catch_up_group),
            tried_update=job.updates.is_on_trial(plan.generation),
            tried_size=is_new_size and not job.has_trained,
            only_saved=plan.megatron.saves_first,
            trained=job.commits.trained,
            first_step=plan.resume_step,
        )

    def _circumstances(self) -> Circumstances:
        job = self._job
        rules = self._job.shape.megatron
        assert job.plan is not None
        restore = job.plan.megatron.restore
        verdict = self._verdict
        is_new_run = rules.is_new_run and not rules.only_restarts
        committed = job.step_in_flight() - 1
        why_hooks = why_no_attempt(job, committed, job.shape.workers, self.evidence.why_hooks)
        return Circumstances(
            limits=job.limits,
            patience_seconds=job.checkpoint_settings.timeout_seconds,
            return_seconds=job.shape.return_seconds or job.limits.spawn_timeout_seconds,
            recoveries=self.record.recoveries,
            most_when_shrunken=job.shape.replicas - rules.replicas_together,
            devices=job.members.devices,
            addresses={
                node: agent.rendezvous.rpartition(":")[0]
                for node, agent in job.members.agents.items()
            },
            throughput_without=cache(lambda gpus: throughput_without(job, job.situation(), gpus)),
            sees_steps=not rules.only_restarts,
            is_at_start_of_run=is_new_run and job.step_in_flight() <= rules.first_step,
            network=self.record.network,
            is_network_down=verdict.outcome is PairTestOutcome.OUTAGE,
            bad_nodes=network.nodes_of(job.plan).intersection(verdict.bad_nodes),
            loads_snapshot=restore is not None,
            loads_own_snapshot=restore is not None and restore.generation in job.plans,
            errors_without_outage=_errors_without_outage(job.plan, verdict),
            has_checkpoint=self.checkpoint is not None,
            bug_after=self.record.bug_after,
            is_at_start_of_launch=committed < rules.first_step and not self.record.has_run_long,
            can_drop_hooks=not why_hooks,
            takes_snapshots=not (rules.only_restarts or self._bans.of(Subject.SNAPSHOTS)),
            error_with_hooks=rules.error_with_hooks,
        )

    @property
    def checkpoint(self) -> RestorePoint | None:
        """The state to go back to if no snapshot loads, which is never the initial weights."""
        newest = self._job.saves.newest
        if newest is not None:
            return RestorePoint(newest.step, checkpoint=newest)
        rules = self._job.shape.megatron
        is_by_flags = rules.saved is None and rules.snapshot_on_disk is None
        has_loaded = is_by_flags and rules.first_step and self._job.saves.is_on
        return RestorePoint(rules.first_step - 1) if has_loaded else None

    def record_plan(self) -> None:
        """Begin a new attempt, which uses up one recovery of each ban that counts them."""
        self.evidence.begin()
        self._test = None
        self._bans.count_recovery()

    # The network.

    def test_network(self, now: float) -> list[Effect]:
        """Advance the pair test, if the latest plan needs one. Its ranks must have stopped."""
        job = self._job
        if self.decision is not None or job.ending is not None or job.members.draining:
            # Nodes that were told to stop have no time for it.
            self._test = None
        elif job.storage.is_widespread:
            # A tester that waits for storage would make its node's links look broken.
            self._test = None
        elif self._test is None and self._needs_test():
            seconds = job.limits.quiesce_timeout_seconds
            self._test = PairTests(job.members, self._job.planned, seconds, now)
        return self._test.advance(now) if self._test else []

    def _needs_test(self) -> bool:
        if any(ban.source is Source.PAIR_TEST for ban in self._bans.expired):
            # A node that has failed the test must pass it before it trains again.
            return True
        history = self._history() if self._job.plans else None
        if history is None or not history.may_be_network:
            return False
        is_again = network.has_failed_before(self.record.network, history.latest.error.at)
        return is_again or bool(history.series)

    @property
    def is_testing(self) -> bool:
        """Whether the latest plan cannot be judged yet."""
        return self._test is not None and not self._test.is_over

    def record_test(self, answer: PairTested) -> None:
        """Record a worker's part in the pair test."""
        if self._test is not None:
            self._test.record(answer)

    @property
    def _verdict(self) -> PairTestVerdict:
        return self._test.verdict if self._test else PairTestVerdict()

    def _ban_tested_nodes(self, now: float) -> None:
        """Ban the nodes that the test has named, and lift the bans of those that have passed."""
        if self._test is None:
            # There was no time for a test, so these nodes stay out for one more plan.
            for ban in self._bans.expired:
                if ban.source is Source.PAIR_TEST:
                    self._bans.add(ban)
            return
        job = self._job
        verdict = self._verdict
        known = (*self._bans.active, *self._bans.expired)
        # Without a result, a node whose ban is over gets its chance in training.
        self._bans.forget(
            lambda ban: (
                ban.source is Source.PAIR_TEST
                and (
                    ban in self._bans.expired
                    or DeviceId.parse(ban.devices[0]).node in verdict.passed
                )
            )
        )
        for node, error in verdict.bad_nodes.items():
            if node in job.storage.nodes:
                continue
            ban = Ban(
                subject=Subject.GPUS,
                source=Source.PAIR_TEST,
                reason=f"node{node} failed the network test with two partners: {error}",
                remedy="have its adapters, cables and switch ports checked",
                devices=tuple(str(gpu) for gpu in sorted(job.members.devices) if gpu.node == node),
                generation=self._job.planned,
            )
            self._bans.add(timed(ban, known, job.limits.flap_window_seconds, now))

    def _note_newcomers(self) -> None:
        plans = self._job.plans
        before = plans.get(self._previous, plans[self._job.planned])
        nodes = network.nodes_of(plans[self._job.planned]) - network.nodes_of(before)
        self._change(
            network=network.with_newcomers(self.record.network, nodes, self._job.planned_at)
        )

    def _note_network_failure(self, history: History) -> None:
        latest = history.latest
        record = self.record.network
        if history.job.is_network_down or history.job.bad_nodes:
            record = replace(record, last_at=latest.error.at, failures=(), suspects=())
        else:
            plan = self._job.plans[latest.generation]
            has_trained = latest.has_trained or len(history.attempts) == 1
            record = network.with_failure(record, latest.error, plan, has_trained=has_trained)
        self._change(network=record)
        if not history.job.is_network_down:
            self._bans.forget(lambda ban: ban.source is Source.TRIAL and ban in self._bans.active)

    # Bans.

    def annotate_plan(self, plan: Plan) -> Plan:
        """Tell the ranks of `plan` what the earlier failures mean for them."""
        error = self.evidence.first
        before = self._job.plan.megatron if self._job.plan else None
        switches = bool(error and error.is_in_load and before and not before.reads_other_copies)
        banned = self._bans.features()
        hangs = (it.step for it in self.record.attempts if it.error.kind is ErrorKind.HANG)
        hung = tuple(step for step in hangs if step >= plan.resume_step)
        megatron_part = replace(
            plan.megatron, banned_features=banned, reads_other_copies=switches, hung_steps=hung
        )
        return replace(plan, megatron=megatron_part)

    def ban_for_storage(self, error: Error) -> None:
        """End the plan with `error`, and do without its nodes, whose storage hangs."""
        self.evidence.add(error)
        ban = Ban(
            subject=Subject.GPUS,
            source=Source.FAILURES,
            reason=error.text,
            remedy="check the mounts there",
            devices=tuple(map(str, error.devices)),
            generation=self._job.planned,
        )
        seconds = self._job.limits.flap_window_seconds
        self._bans.add(timed(ban, self._bans.expired, seconds, error.at))

    def release(self, now: float, *, has_trained: bool) -> list[Effect]:
        """End the bans whose time is up, and return the journal entries that say so.

        Except for a quarantine, a ban lasts at least until the job `has_trained` under it.
        """
        job = self._job
        bans = self._bans
        if has_trained:
            self._forgive_for_update()
        over = [
            ban
            for ban in bans.active
            if ban.until is not None and ban.until <= now
            if has_trained or ban.source is Source.QUARANTINE
            if not ban.generation
            or not any(gpu.node in job.storage.nodes for gpu in banned_gpus([ban]))
        ]
        entries: list[Effect] = []
        if over:
            held = bans.gpus(Source.QUARANTINE)
            slow = bans.gpus(Source.STRAGGLER)
            bans.expire(over)
            job.members.reconsider()
            released = sorted(held - bans.gpus(Source.QUARANTINE))
            entries += (QuarantineOverEntry(device=str(gpu)) for gpu in released)
            for gpu in sorted(slow - bans.gpus(Source.STRAGGLER)):
                entries.append(job.slow.forget(gpu, job.step_in_flight(), "may be tried again"))
        if has_trained:
            bans.forget(lambda ban: ban.until is not None and ban.until + DAY < now)
        return entries

    def _forgive_for_update(self) -> None:
        """Lift the bans for which an update may be the very remedy, as smaller microbatches are."""
        plan = self._job.plan
        if plan is None or plan.megatron.trial is None:
            return
        self._bans.forgive(set(Subject) - {Subject.GPUS, Subject.IN_PLACE}, range(plan.generation))
        # A rank's refusal of guests names such a remedy, and is repeated if it still holds.
        refused = Subject.REDUCED_TP, Source.RANK
        self._bans.forget(
            lambda ban: (ban.subject, ban.source) == refused and ban.generation < plan.generation
        )

    def collect(self) -> None:
        """Bring the bans of the job's other parts up to date. These name no plan and no GPU."""
        own = (ban for ban in self._bans.active if ban.generation or ban.devices)
        bans = (*own, *self._findings())
        self._bans.active = tuple(replace(ban, is_in_use=self._is_in_use(ban)) for ban in bans)

    def _is_in_use(self, ban: Ban) -> bool:
        job = self._job
        workers = self._job.members.workers()
        if job.is_announced:
            return ban.is_in_use
        return any(workers.get(DeviceId.parse(name)) in job.placed for name in ban.devices)


def _errors_without_outage(plan: Plan, verdict: PairTestVerdict) -> tuple[ErrorKind, ...]:
    """Return the `OUTAGES` that cannot be outages, if they come while `plan` loads its snapshot."""
    if not plan.megatron.holders:
        # No test covers the storage.
        return ()
    if len(plan.megatron.servers) == 1:
        return OUTAGES
    # Nor does one cover the connections to the agents, but these time out rather than hang.
    return (ErrorKind.HANG,) if network.nodes_of(plan).issubset(verdict.passed) else ()


def _entries(
    attempt: Attempt, decision: Decision, checkpoint: RestorePoint | None, now: float
) -> Iterator[Effect]:
    """Yield the journal's account of a failed plan. A kill has its `failure` entry instead."""
    error = attempt.error
    generation = attempt.generation
    ban = decision.ban
    if error.kind not in LOSSES and not attempt.tried_update:
        yield AttemptFailedEntry(
            generation=generation,
            step=attempt.step,
            kind=error.kind,
            error=error.text,
            member=str(error.member) if error.member else None,
            log=f"logs/{error.member.log_name}" if error.member else None,
            detected_at=error.at,
            devices=list(map(str, error.devices)),
            gpus=attempt.gpus,
            missing_gpus=attempt.missing_gpus,
            had_guests=attempt.had_guests,
            microbatch_group=attempt.microbatch_group,
        )
    if decision.sets_snapshot_aside and checkpoint is not None:
        yield SnapshotNotLoadedEntry(
            generation=generation,
            step=attempt.committed,
            resume_step=checkpoint.step + 1,
            reason=decision.reason,
        )
    elif ban is not None and ban.subject is Subject.REDUCED_TP:
        yield GuestsRefusedEntry(generation=generation, member=None, reason=ban.reason)
    elif decision.response in (Response.BAN, Response.PAUSE):
        yield RetryEntry(
            generation=generation,
            reason=decision.reason,
            without=ban.what if ban else None,
            seconds=round(max(0.0, decision.retry_at - now), 3),
        )
