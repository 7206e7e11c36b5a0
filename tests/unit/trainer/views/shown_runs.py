"""Journals of jobs that lost a GPU, and what the views show of them."""

import io

import msgspec
from journals import fields_of, typed
from megatron_stage import MegatronStage, shape_of
from rich.console import Console

from everstep.elastic.config.cluster import ParallelConfig
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.status import job_status
from everstep.health.events import DeviceId
from everstep.trainer.views.live import view
from everstep.trainer.views.status import render

START = {"event": "start", "at": 0.0, "job": "gpt", "loop": "megatron", "workers": 9}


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
    with view(terminal, "gpt", ParallelConfig(tensor=3, replicas=3), 1000) as listen:
        for entry in entries:
            for add in (step_metrics.add, metrics.add, listen):
                add(typed(entry))
    names, texts = render(job_status(step_metrics, 2.0), verbose=True).columns
    rows = dict(zip(names.cells, map(str, texts.cells), strict=True))
    values = {each.name: each.samples[0].value for each in metrics.collect(2.0) if each.samples}
    return rows, output.getvalue(), values
