"""Guests in the status, the live view and the metrics, from a real controller's entries."""

import pytest
from journals import typed
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.journal.recovery import PlannedGuest
from everstep.elastic.protocol.messages import GuestsRefused
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.status import job_status
from everstep.trainer.views.event_text import Narrator
from everstep.trainer.views.progress_text import guest_of
from everstep.trainer.views.status_rows import status_rows
from tests.unit.trainer.views.shown_runs import START, after_a_loss, journal_of, shown

GUESTS = GuestRules(degrees=(1, 2, 3), always=True)
MEANING = "A guest is a replica at reduced TP."
DROPPED = "a replica that loses a GPU is dropped, because "


def test_a_guest_is_shown_with_its_degree_and_samples():
    stage = after_a_loss(guests=GUESTS)
    samples = stage.plan.batch_split[0]
    rows, panel, metrics = shown(journal_of(stage))
    assert rows["layout"] == "2 replicas of TP3 x PP1, and 1 guest"
    assert rows["guest"] == f"replica 0 at TP2, with {samples} of 24 samples"
    assert not {"dropped", "vacant", "no guests"} & rows.keys()
    assert "TP2 guest" in panel and rows["guest"] in panel
    assert (metrics["everstep_guests"], metrics["everstep_guests_allowed"]) == (1, 1)
    assert metrics["everstep_guest_samples_ratio"] == pytest.approx(samples / 24)


def test_the_log_and_the_status_say_once_what_a_guest_is():
    entries = [typed(it) for it in journal_of(after_a_loss(guests=GUESTS))]
    narrator, stats = Narrator(), JobStats()
    for entry in entries:
        stats.add(entry)
    log = [narrator.tell(it) or "" for it in entries * 2]
    naming = [line for line in log if "guest" in line]
    assert len(naming) > 1 and [MEANING in line for line in naming[:2]] == [True, False]
    rows = [text for _, text in status_rows(job_status(stats, 2.0), 2.0)]
    assert rows.count(MEANING) == 1
    assert rows.index(MEANING) == 1 + next(i for i, text in enumerate(rows) if "guest" in text)


def test_status_names_the_flag_that_forbids_guests():
    rows, _, metrics = shown(journal_of(after_a_loss(why_no_guests="--qk-clip is set")))
    assert (rows["no guests"], rows["dropped"]) == (f"{DROPPED}--qk-clip is set", "replica 0")
    assert (metrics["everstep_guests"], metrics["everstep_guests_allowed"]) == (0, 0)


def test_a_refusal_is_shown_at_once_and_until_the_job_is_started_again():
    stage = MegatronStage(shape_of(tensor=3, batch=24, guests=GUESTS))
    stage.report(0, GuestsRefused(1, stage.ranks[0], "it is no GPTModel"))
    rows, panel, _ = shown(journal_of(stage))
    assert rows["no guests"] == f"{DROPPED}it is no GPTModel"
    assert f"From now on, {rows['no guests']}" in panel
    assert "no guests" not in shown([*journal_of(stage), START | {"event": "restart"}])[0]


def test_the_replicas_of_an_expert_parallel_guest_are_ranges():
    guest = {"replicas": [8, 9, *range(11, 16)], "degree": 1, "samples": 21, "batch": 48}
    assert guest_of(PlannedGuest(**guest)) == "replicas 8, 9, 11-15 at TP1, with 21 of 48 samples"
