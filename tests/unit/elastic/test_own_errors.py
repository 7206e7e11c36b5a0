"""everstep's own errors are retried and logged in moderation, and end only a job that is idle."""

from unittest.mock import Mock

import pytest
from builders import first_plan
from msgspec.structs import replace

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.leader import last_resort
from everstep.elastic.leader.last_resort import Patience
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    Finalized,
    NodeProgress,
    Quiesce,
    ScriptEnded,
    ScriptRaised,
    Stop,
    StopRequested,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.own_errors import Backoff, ErrorLog

PLAN = first_plan()
RANKS = tuple(assignment.member for assignment in PLAN.placement)


def job(step=5, ready=RANKS, reporters=RANKS[:1], **report):
    plain = [WorkerStatus(rank, 1, (), False, step, 1) for rank in RANKS]
    statuses = tuple(replace(it, **report) if it.member in reporters else it for it in plain)
    return [Adopt(PLAN), AgentRecord(0, 1, (), ready, ""), NodeProgress(0, (), statuses)]


COMMAND_ENDED = ScriptEnded(1, RANKS[0], -1)
JOBS = {
    "trains": (job, None),
    "evaluates for hours on end": (lambda minute: job(minute // 100), None),
    "reports no steps": (lambda _: job(-1), None),
    "one rank of a command has ended": (lambda _: job(-1, script=COMMAND_ENDED), None),
    "all have ended": (lambda _: job(-1, reporters=RANKS, script=COMMAND_ENDED), 30),
    "script has ended": (lambda _: job(script=ScriptEnded(1, RANKS[0], 5)), 30),
    "script has raised": (lambda _: job(script=ScriptRaised(1, RANKS[0], 5, "", "")), 30),
    "connection is lost": (lambda _: job(broken=True), 30),
    "rank dies later": (lambda minute: job(-1, RANKS if minute < 60 else RANKS[1:]), 90),
    "was told to stop": (lambda _: [*job(), Quiesce(2, False, (), "")], 30),
    "has no plan": (lambda _: [], 30),
    "is silent": (lambda _: job(), 120),
}


@pytest.mark.parametrize("name", JOBS)
def test_a_controller_that_fails_every_minute_ends_only_an_idle_job(name):
    (stored_at, expected), patience = JOBS[name], Patience()
    ends = (it for it in range(300) if patience.after_error(stored_at(it), "a bug", 60.0 * it))
    assert next(ends, None) == expected


def test_a_few_errors_do_not_end_a_job_that_waits_for_hours():
    patience = Patience()
    assert not any(patience.after_error([], "a bug", 3600.0 * hour) for hour in range(5))


def test_a_plain_stop_saves_and_keeps_its_outcome_even_if_the_controller_keeps_failing():
    patience, stored = Patience(), [StopRequested.by_command(save=None)]
    *_, stop = (patience.after_error(stored, "a bug", now) for now in range(3))
    assert stop.saves_snapshots and stop.outcome == "interrupted"


def test_pauses_grow_and_start_over_after_a_quiet_time():
    backoff, pauses = Backoff(), []
    for now in (*range(7), 1000):
        backoff.add_error(now)
        pauses.append(backoff.seconds)
    assert pauses == [1, 2, 4, 8, 16, 30, 30, 1]


def test_an_error_that_recurs_is_logged_ever_more_rarely(caplog):
    errors = ErrorLog()
    for number in range(1, 20):
        with errors.contained("A probe"):
            raise KeyError(number)
    assert [record.exc_info[1].args[0] for record in caplog.records] == [1, 2, 4, 8, 16]


@pytest.mark.parametrize(("saved", "note"), [(5, ""), (1, "; this discards up to 4 iterations")])
def test_an_ending_without_a_controller_counts_what_it_discards(monkeypatch, saved, note):
    plan = Mock(spec=Plan, generation=1, resume_step=0, checkpoint=None)
    monkeypatch.setattr(last_resort, "history_of", lambda _: Mock(newest=lambda: plan))
    stored = job(5, finalized=Finalized(CheckpointId(saved, 1), RANKS[0], 0))
    assert last_resort.with_discard_note(Stop("", "interrupted"), stored).reason == note
