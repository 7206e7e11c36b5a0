"""The series of a job: what they say, that they are few, and that none of them ever falls."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from journals import typed
from prometheus_client import CollectorRegistry, Metric
from prometheus_client.openmetrics.exposition import generate_latest
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from prometheus_client.registry import Collector

from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.protocol.journal.failures import StorageAnswersEntry, StorageHangsEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice, TrainedNotice
from everstep.elastic.run_files.status import job_status

Entries = list[dict[str, Any]]
Series = dict[tuple[str, tuple[tuple[str, str], ...]], float]
NOW = 200.0


def entry(event: str, at: float, **kwargs: Any) -> dict[str, Any]:
    return {"event": event, "at": at, **kwargs}


def plan(at: float, generation: int, **kwargs: Any) -> dict[str, Any]:
    fields = {
        "action": "CONTINUE", "reason": "start", "throughput": 1.0, "redone": False,
        "kept_samples": 0, "redone_samples": 0, "lost_steps": 0, "degrees": [[4], [4]],
        "slots": {f"replica {r} slot {s}": f"node{r}/{s}#1" for r in (0, 1) for s in range(4)},
    }  # fmt: skip
    return entry("plan", at, generation=generation, **fields | kwargs)


def failure(at: float, number: int, **kwargs: Any) -> dict[str, Any]:
    fields = {
        "id": f"node1/2#{number}", "kind": "process_exit", "severity": "transient",
        "device": "node1/2", "member": f"node1/2#{number}", "same_as": [], "placed": True,
        "fault_at": at - 0.1, "detected_at": at, "generation": 1, "at_step": 3, "signals": [],
        "evidence": "killed", "fault_phase": None, "phase": "running",
    }  # fmt: skip
    return entry("failure", at, **fields | kwargs)


def step(number: int, at: float, **kwargs: Any) -> dict[str, Any]:
    fields = {"generation": 1, "seconds": 1.0, "tokens": 100, "loss": 2.5, "grad_norm": 0.5}
    fields |= {"flops": 1e5, "gpus": 8, "peak_flops": 1.25e5, "peak_memory_bytes": 4096}
    return entry("step", at, step=number, **fields | kwargs)


def done(at: float, generation: int, phase: str) -> dict[str, Any]:
    return entry("phase_done", at, generation=generation, phase=phase, done_at=at)


BEGUN = [
    entry("start", 100.0, job="demo", workers=10),
    *(
        entry("workers_ready", 101.0, node=n, ready=[f"node{n}/{s}#1" for s in range(5)])
        for n in (0, 1)
    ),
    plan(101.0, 1),
    *(done(102.0, 1, phase) for phase in ("rebuild", "reshard", "resume")),
    entry("running", 102.0, generation=1),
    *(step(number, 103.0 + number) for number in range(5)),
]
LOST = [
    failure(107.6, 1),
    entry("quiesce", 107.7, generation=2, reason="node1/2 failed"),
    plan(
        108.0, 2, action="REDUCE_TP", throughput=0.875, redone=True, redone_samples=3,
        degrees=[[4], [3]], slots={"replica 1 slot 2": None},
    ),
    *(done(108.5, 2, phase) for phase in ("rebuild", "reshard", "resume")),
    entry("running", 108.5, generation=2),
    *(step(number, 104.6 + number, generation=2) for number in range(5, 9)),
]  # fmt: skip


class Page(Collector):
    def __init__(self, metrics: JobMetrics) -> None:
        self.metrics = metrics

    def collect(self) -> Iterable[Metric]:
        return self.metrics.collect(NOW)


def fed(entries: Entries) -> JobMetrics:
    metrics = JobMetrics("1.0")
    for each in entries:
        metrics.add(typed(each))
    return metrics


def series_of(metrics: JobMetrics) -> Series:
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in metrics.collect(NOW)
        for sample in family.samples
    }


def value(series: Series, name: str, **labels: str) -> float:
    return series[f"everstep_{name}", tuple(sorted(labels.items()))]


def test_the_figures_are_those_of_the_entries() -> None:
    found = series_of(fed([*BEGUN, *LOST]))
    assert value(found, "step") == 8
    assert value(found, "tokens_total") == 900
    assert value(found, "tokens_per_second") == 100
    assert value(found, "last_commit_timestamp_seconds") == 112.6
    assert value(found, "phase", phase="running") == 1
    assert value(found, "failures_total", kind="process_exit", severity="transient") == 1
    assert value(found, "plans_total", action="REDUCE_TP") == 1
    assert value(found, "steps_redone_total") == 1
    assert value(found, "samples_redone_total") == 3
    assert value(found, "recovery_seconds_count", kind="process_exit") == 1
    assert value(found, "recovery_seconds_sum", kind="process_exit") == pytest.approx(1.0)
    assert value(found, "recovery_phase_seconds_sum", phase="rebuild") == pytest.approx(0.5)
    assert value(found, "slots", state="active") == 7
    assert value(found, "slots", state="vacant") == 1
    assert value(found, "slots", state="spare") == 2
    assert value(found, "replicas", degree="3") == 1
    assert value(found, "throughput_ratio") == 0.875
    assert value(found, "model_flops_utilization_ratio") == pytest.approx(0.1)
    assert value(found, "tokens_per_second_per_gpu") == 12.5
    assert value(found, "flops_per_second_per_gpu") == pytest.approx(12_500)
    assert value(found, "peak_memory_bytes") == 4096


def test_the_step_time_advances_between_snapshots_and_leaves_out_recoveries() -> None:
    def trained(number: int, at: float, generation: int = 1) -> TrainedNotice:
        return TrainedNotice(
            at=at, generation=generation, step=number, loss=1.0, grad_norm=1.0, learning_rate=1.0
        )

    metrics = fed(BEGUN)
    for news, seconds in (
        (trained(5, 118.0), 11),
        (trained(8, 154.0), 12),
        (typed(step(5, 118.0)), 12),
        (trained(6, 180.0, generation=2), 12),
        (typed(step(7, 193.0, generation=2)), 13),
    ):
        metrics.add(news)
        assert value(series_of(metrics), "trained_step_seconds") == seconds


def test_a_failure_that_is_reported_twice_counts_once() -> None:
    twice = [failure(107.6, 1), failure(107.7, 2, same_as=["node1/2#1"], kind="xid")]
    found = series_of(fed([*BEGUN, *twice]))
    assert sum(each for (name, _), each in found.items() if name == "everstep_failures_total") == 1


def test_what_the_files_cannot_take_is_counted_and_goes_on_from_them() -> None:
    metrics = fed(BEGUN)
    for _ in range(3):
        metrics.note(FilesWaitNotice(problem="the disk is full", lines=1))
    assert value(series_of(metrics), "journal_write_errors_total") == 3
    late = entry("files_written_late", 190.0, seconds=130.0)
    metrics.add(typed(late))
    assert value(series_of(metrics), "journal_write_errors_total") == 3
    assert value(series_of(fed([*BEGUN, late])), "journal_write_errors_total") == 3


def test_series_are_there_from_the_beginning_and_failures_add_none() -> None:
    """`rate` needs a counter at 0 before the first failure, and a label with an id would make a
    series each."""
    before = series_of(fed(BEGUN)).keys()
    many = [failure(107.0 + n / 100, n) for n in range(50)]
    after = series_of(fed([*BEGUN, *many, *LOST])).keys()
    new = sorted(name for name, _ in after - before)
    described = "incident", "last_failure", "last_incident", "recent_failure"
    named = [f"everstep_{which}_timestamp_seconds" for which in described]
    assert new == [*named, "everstep_replicas"]
    assert before <= after


def test_the_page_can_be_parsed_and_has_what_failed_as_an_exemplar() -> None:
    registry = CollectorRegistry()
    registry.register(Page(fed([*BEGUN, *LOST])))
    text = generate_latest(registry).decode()
    families = list(text_string_to_metric_families(text))
    exemplars = [s.exemplar for family in families for s in family.samples if s.exemplar]
    assert {exemplar.labels["failure"] for exemplar in exemplars} == {"node1/2#1"}
    assert "_created" not in text


def test_a_name_that_would_break_the_page_is_escaped() -> None:
    registry = CollectorRegistry()
    registry.register(Page(fed([entry("start", 100.0, job='<script>"\n')])))
    (family, *_) = text_string_to_metric_families(generate_latest(registry).decode())
    assert family.samples[0].labels["name"] == '<script>"\n'


def test_a_job_of_ten_thousand_nodes_has_hardly_more_series() -> None:
    slots = {f"replica {n} slot {s}": f"node{n}/{s}#1" for n in range(10_000) for s in range(8)}
    degrees = [[8 - (n % 9 == 0)] * 8 for n in range(128)]
    large = fed([entry("start", 100.0, job="large"), plan(101.0, 1, slots=slots, degrees=degrees)])
    registry = CollectorRegistry()
    registry.register(Page(large))
    assert len(series_of(large)) <= 600
    assert len(generate_latest(registry)) <= 100_000


TIMES, STEPS = st.floats(100.0, 150.0), st.integers(0, 30)
PHASES = st.sampled_from(["quiesce", "rebuild", "resume"])
ANY = st.one_of(
    st.builds(lambda at, n: plan(at, n, throughput=1.0 / (n % 2 + 1)), TIMES, st.integers(2, 9)),
    st.builds(failure, TIMES, st.integers(1, 9)),
    st.builds(lambda at, phase: done(at, 1, phase), TIMES, PHASES),
    st.builds(lambda at, n: step(n, at), TIMES, STEPS),
    st.builds(lambda at, n: entry("taken_back", at, step=n, steps=3, generation=2), TIMES, STEPS),
    st.builds(lambda at, n: entry("checkpoint", at, step=n, blocked_seconds=0.5), TIMES, STEPS),
)


@given(st.lists(ANY, max_size=30))
@settings(derandomize=True, deadline=None, max_examples=200)
def test_no_counter_ever_falls(entries: Entries) -> None:
    metrics = fed(BEGUN)
    before: Series = {}
    for each in entries:
        metrics.add(typed(each))
        now = {key: seen for key, seen in series_of(metrics).items() if key[0].endswith("_total")}
        assert all(now[key] >= seen for key, seen in before.items())
        before = now


def test_failed_saves_show_in_metrics_and_status_until_one_succeeds() -> None:
    failed = entry("checkpoint_given_up", 108.0, step=3, generation=1, failures=2, reason="full")
    saved = entry("checkpoint", 109.0, step=4, generation=1, bytes=9)
    for entries, count, error in ([failed], 2, "full"), ([failed, saved], 0, None):
        metrics = fed([*BEGUN, *entries])
        assert value(series_of(metrics), "checkpoint_failures", tier="shared") == count
        status = job_status(metrics._stats, NOW)
        assert (status.failed_saves, status.save_error) == (count, error)


def test_spikes_rollbacks_and_skips_are_counted() -> None:
    reruns = [entry("anomaly", 107.5, id=id, step=5, kind="spike") for id in "ab"]
    spiking = [*BEGUN, *reruns, *(step(n, 103.0 + n, spike_since=5) for n in (5, 6))]
    found = series_of(fed(spiking))
    assert (value(found, "loss_spikes_total"), value(found, "loss_spike_steps")) == (1, 2)

    responses = [
        entry("rollback", 110.0, generation=1, step=7, data=[3, 7], resume_step=3),
        plan(110.0, 2, action="RESTORE", lost_steps=4),
        entry("taken_back", 110.0, generation=2, step=3, steps=4),
        entry("rollback", 112.0, generation=2, step=8, data=[8, 8], only_skips=True),
    ]
    found = series_of(fed([*spiking, *responses]))
    assert (value(found, "rollbacks_total"), value(found, "batches_skipped_total")) == (1, 6)
    assert value(found, "loss_spike_steps") == 0
    assert value(found, "steps_lost_total", reason="no_copy") == 0


def test_the_goodput_of_a_young_job_is_that_of_its_status() -> None:
    metrics = fed([*BEGUN, *LOST])
    shown = value(series_of(metrics), "goodput_last_hour_ratio")
    assert shown == job_status(metrics._stats, NOW).goodput_last_hour
    assert shown == pytest.approx(9 / 100, abs=0.02)


def test_the_checkpoint_age_counts_from_the_start_unless_saves_cannot_be_seen() -> None:
    assert value(series_of(fed(BEGUN)), "checkpoint_age_seconds", tier="shared") == 100
    for entries in [], [entry("start", 100.0, obstacles={"hooks": "it has its own loop"})]:
        assert not [name for name, _ in series_of(fed(entries)) if "checkpoint_age" in name]


def test_a_failure_keeps_its_series_while_seven_more_follow() -> None:
    failures = [failure(110.0 + n, n, generation=n, at_step=n) for n in range(1, 11)]
    found = series_of(fed([*BEGUN, *failures]))
    times = [at for (name, _), at in found.items() if "recent_failure" in name]
    assert times == [110.0 + n for n in range(3, 11)]


def test_the_level_of_protection_drops_when_snapshots_end() -> None:
    metrics = fed([entry("start", 100.0, obstacles={}), plan(101.0, 1, snapshot_copies=2)])
    assert value(series_of(metrics), "protection_level", level="reduced_tp") == 4
    metrics.add(typed(entry("no_snapshots", 102.0, generation=1, reason="memory is short")))
    assert value(series_of(metrics), "protection_level", level="restarts") == 1
    assert value(series_of(metrics), "snapshot_copies") == 0


def test_recovery_buckets_are_narrow_and_include_the_released_ones() -> None:
    buckets = (it for name, it in series_of(fed(BEGUN)) if name.endswith("recovery_seconds_bucket"))
    bounds = sorted({float(dict(labels)["le"]) for labels in buckets})[:-1]
    assert {0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 600} <= set(bounds)
    assert all(upper <= 1.5 * lower for lower, upper in pairwise(bounds) if lower >= 5)


@pytest.mark.parametrize("in_line", [0.0, 3.0])
def test_the_stall_of_a_save_counts_once(in_line: float) -> None:
    saved = entry("checkpoint", 110.0, step=4, generation=1, bytes=9, blocked_seconds=3.0)
    found = series_of(fed([*BEGUN, saved, step(5, 111.0, save_seconds=in_line)]))
    assert value(found, "checkpoint_stall_seconds_total") == 3


def test_hung_storage_shows_without_the_journals_file() -> None:
    metrics = fed(BEGUN)
    hangs = StorageHangsEntry(at=150.0, nodes=[1, 4], reason="Storage hangs")
    metrics.note(hangs)
    assert value(series_of(metrics), "storage_hanging_nodes") == 2
    metrics.note(StorageAnswersEntry(seconds=60.0))
    metrics.add(hangs)
    assert value(series_of(metrics), "storage_hanging_nodes") == 0
