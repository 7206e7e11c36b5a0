"""Guests in the status, the live view and the metrics, from a real controller's entries."""

import io

import msgspec
import pytest
from journals import fields_of, typed
from megatron_stage import MegatronStage, shape_of
from rich.console import Console

from everstep.elastic.config.cluster import ParallelConfig
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.planning.job_shape import GuestRules
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import PlannedGuest
from everstep.elastic.protocol.messages import GuestsRefused
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.status import job_status
from everstep.health.events import DeviceId
from everstep.trainer.views.live import view
from everstep.trainer.views.progress_text import guest_of
from everstep.trainer.views.status import render

GUESTS = GuestRules(degrees=(1, 2, 3), always=True)
START = {"event": "start", "at": 0.0, "job": "gpt", "loop": "megatron", "workers": 9}
DROPPED = "a replica that loses a GPU is dropped, because "


def after_a_loss(**rules):
    stage = MegatronStage(shape_of(tensor=3, batch=24, **rules))
    stage.commit(4)
    stage.kill(DeviceId(0, 0))
    stage.answer()
    stage.run()
    return stage


def journal_of(stage):
    entries = (each for each in stage.effects if isinstance(each, JournalEntry))
    written = [{"event": each.event, "at": 1.0, **fields_of(each)} for each in entries]
    return [START, *msgspec.json.decode(msgspec.json.encode(written))]


def shown(entries):
    """The rows of status, what the panel showed, and the metrics without labels."""
    step_metrics, metrics, output = JobStats(), JobMetrics("1"), io.StringIO()
    terminal = Console(file=output, width=160, force_terminal=True, _environ={"TERM": "xterm"})
    with view(terminal, "gpt", ParallelConfig(tensor=3, replicas=3), 1000, "megatron") as listen:
        for entry in entries:
            for add in (step_metrics.add, metrics.add, listen):
                add(typed(entry))
    names, texts = render(job_status(step_metrics, 2.0)).columns
    rows = dict(zip(names.cells, map(str, texts.cells), strict=True))
    values = {each.name: each.samples[0].value for each in metrics.collect(2.0) if each.samples}
    return rows, output.getvalue(), values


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
