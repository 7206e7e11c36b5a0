"""The page of Prometheus metrics, from the series that a process serves."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from prometheus_client import Metric

from docs.reference.text import DOCS, blocks, prose, table
from everstep.elastic.agent.agent import Agent, AgentStats
from everstep.elastic.agent.devices import DeviceState
from everstep.elastic.agent.machine import State
from everstep.elastic.launch.metrics import WaitingPage
from everstep.elastic.metrics.agent_metrics import StoreProbe
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.metrics.page import JobFeed, ProcessPage
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry, SnapshotCostEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    BansEntry,
    DeviceSpeedsEntry,
    FailureEntry,
    HangEntry,
    StorageHangsEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.job import StartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.memory import MemoryStore
from everstep.health.events import DeviceId

INTRODUCTION = """
# Metrics

This page lists the Prometheus metrics that controllers and agents serve.
[On call](on-call.md#prometheus-and-grafana) explains how to scrape them, and the
[alert runbook](runbook.md) explains the alerts that use them.

Only the leading controller serves the job's metrics, and a standby controller serves only
`everstep_leader`. After a change of leader, the counters continue from the files of the run. A
controller serves a few hundred series, whatever the size of the job.

`everstep_state_seconds_total` includes a step once the next step is committed. The recorded series
`everstep:goodput:ratio_rate5m`, `1h` and `1d` are the share of its state `productive` in that
window, or in the job's life if that is shorter. A counter cannot decrease, so after a rollback
`productive` stays constant until the job has caught up. The dashboards therefore show
`everstep_goodput_last_hour_ratio`, which falls at once.
"""
RUN: tuple[JournalEntry | StepLine, ...] = (
    StartEntry(at=0.5, obstacles={}),
    PlanEntry(
        at=1.0, generation=1, action="CONTINUE", reason="start", resume_step=0, redone=False,
        redone_samples=0, lost_steps=0, degrees=[[4]], batch_split=[],
        slots={"replica 0 slot 0": "node0/0#1"}, throughput=1.0, alternatives=[], digest="",
        snapshot_copies=2, guests=[],
    ),
    *({
        "at": 2.0 + step, "step": step, "seconds": 1.0, "tokens": 1, "loss": 1.0, "grad_norm": 1.0,
        "generation": 1, "flops": 1.0, "gpus": 4, "peak_flops": 1.0, "peak_memory_bytes": 1,
    } for step in (0, 1)),
    CheckpointEntry(at=3.0, step=0, generation=1, bytes=1),
    SnapshotCostEntry(at=3.0, generation=1, step=0, buffers=3, overhead=0.01),
    StragglerEntry(at=3.0, device="node0/0", step=0, slowness=2.0, reason=""),
    DeviceSpeedsEntry(at=3.0, step=0, slowest={"node0/0": 2.0}),
    BansEntry(at=3.0, bans=[Ban(
        subject=Subject.GPUS, source=Source.WRONG_RESULTS, reason="", devices=("node0/0",),
        is_in_use=True, generation=1,
    ), Ban(subject=Subject.FEATURE, source=Source.BUG, reason="", feature="reruns")]),
    HangEntry(at=3.0, cause="stuck", devices=[], step=1, reason="", workers={}),
    FailureEntry(
        at=3.0, id="1", kind="hang", severity="transient", device="node0/0", member=None,
        evidence="", detected_at=3.0, fault=None, fault_at=None, fault_phase=None, phase="running",
        at_step=1, placed=False, generation=1,
    ),
)  # fmt: skip
"""The journal of a run that gives every metric a value."""


class _Agent:
    def stats(self) -> AgentStats:
        return AgentStats(0, State.SERVING, {DeviceId(0, 0): DeviceState.READY}, {}, 5.0)


def families() -> list[Metric]:
    """All series that any process of a job has."""
    job = JobMetrics("1.0")
    for entry in RUN:
        job.add(entry)
    job.note(StorageHangsEntry(nodes=[0], reason=""))
    agent, store = cast(Agent, _Agent()), StoreProbe(MemoryStore(), "job")
    feed = JobFeed(DOCS, job)
    feed.has_read = True
    served = ProcessPage(lambda: 4.0, lambda: False, feed, lambda: True, [agent], store)
    return [*served.collect(), *WaitingPage("").collect()]


def series() -> Iterator[tuple[str, list[str], str]]:
    """The name, the labels and the description of each metric."""
    for family in families():
        suffix = {"counter": "_total", "info": "_info"}.get(family.type, "")
        labels = {name: None for sample in family.samples for name in sample.labels}
        labels.pop("le", None)
        kind = " (histogram)" if family.type == "histogram" else ""
        yield family.name + suffix, list(labels), family.documentation + kind


def page() -> str:
    """The Markdown of metrics.md."""
    rows = ((f"`{name}`", ", ".join(labels), prose(text)) for name, labels, text in series())
    return blocks(INTRODUCTION, table(["Metric", "Labels", "Description"], rows))
