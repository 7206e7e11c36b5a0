"""The statistics of a job that begins at iteration 50,000.

Its steps are reported late, some only after the recovery that followed them.
"""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import pytest
from builders import STEP_METRICS, first_plan, step_done
from journals import entry_of, typed
from msgspec.structs import replace
from rich.console import Console

from everstep.elastic.config.cluster import ParallelConfig
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.protocol.messages import NodeProgress, StepTrained
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.job_stats import Condition, JobStats
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import job_status
from everstep.elastic.run_files.steps import StepAssembler
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.run_files.trained import notice_of
from everstep.health.events import DeviceId
from everstep.trainer.views.charts import Series, step_chart
from everstep.trainer.views.compare import compare_runs
from everstep.trainer.views.event_text import describe
from everstep.trainer.views.live import view
from everstep.trainer.views.status import render

Entry = dict[str, Any]
FIRST = 50_000


def plan(at: float, generation: int, replicas: int, copies: int = 2) -> Entry:
    slots = {f"replica {n} slot 0": f"node{n}/0#1" if n < replicas else None for n in range(2)}
    return {
        "event": "plan", "at": at, "generation": generation, "action": "CONTINUE", "reason": "why",
        "throughput": replicas / 2, "redone": generation > 1, "redone_samples": 8, "lost_steps": 0,
        "degrees": [[1]] * replicas, "slots": slots, "snapshot_copies": copies,
    }  # fmt: skip


def phases(generation: int, *times: float) -> list[Entry]:
    named = zip(("rebuild", "reshard", "resume"), times, strict=True)
    done = [{"event": "phase_done", "phase": name, "at": at, "done_at": at} for name, at in named]
    return [*done, {"event": "running", "at": times[-1], "generation": generation}]


def step(number: int, at: float, generation: int = 1, **kwargs: float) -> Entry:
    step_metrics = {"loss": 2.0, "grad_norm": 1.0, "tokens": 100, "seconds": 10.0, **kwargs}
    return {
        "event": "step",
        "step": FIRST + number,
        "at": at,
        "generation": generation,
        **step_metrics,
    }


FAILURE = {
    "event": "failure", "id": "node1/0#1", "kind": "process_exit", "severity": "fatal",
    "device": "node1/0", "member": "node1/0#1", "evidence": "killed", "signals": [],
    "fault_at": None, "fault_phase": None, "phase": "running", "at_step": FIRST + 5,
    "placed": True, "generation": 1, "detected_at": 1089.0, "at": 1089.0,
}  # fmt: skip
BEGUN = [
    {"event": "start", "at": 1000.0, "job": "gpt", "loop": "megatron", "workers": 2},
    plan(1010.0, 1, 2),
    *phases(1, 1020.0, 1025.0, 1030.0),
    {"event": "workers_ready", "at": 1055.0, "node": 0, "ready": ["node0/0#1"]},
    {"event": "resumed", "at": 1040.0, "generation": 1, "step": FIRST},
    step(0, 1040.0),
    step(1, 1050.0),
    step(2, 1065.0, seconds=15.0, save_seconds=5.0),
]
RECOVERED = [
    *BEGUN,
    FAILURE,
    {"event": "quiesce", "at": 1089.0, "reason": "node1/0 failed"},
    plan(1090.0, 2, 1),
    *phases(2, 1097.0, 1099.0, 1100.0),
    step(3, 1075.0),
    step(4, 1085.0),
    *(step(5 + n, 1120.0 + 20 * n, 2) for n in range(2)),
]


def progress_rows(*entries: Entry) -> JobStats:
    step_metrics = JobStats()
    for entry in entries:
        step_metrics.add(typed(entry))
    return step_metrics


def shown(*entries: Entry) -> str:
    console = Console(file=(text := io.StringIO()), width=250)
    status = job_status(progress_rows(*entries), entries[-1]["at"], FIRST + 100)
    console.print(render(status, verbose=True))
    return text.getvalue()


def test_every_second_is_in_the_state_that_it_was_spent_on() -> None:
    finish = {"event": "finish", "at": 1143.0, "outcome": "completed", "reason": ""}
    step_metrics = progress_rows(*RECOVERED, finish)
    spent = {state: each for state, each in step_metrics.time_breakdown.seconds().items() if each}
    assert spent == pytest.approx({
        "startup": 30, "productive": 70, "degraded": 20, "checkpoint": 5 + 3, "redo": 4,
        "quiesce": 1, "rebuild": 7, "reshard": 2, "resume": 1,
    }, abs=0.2)  # fmt: skip
    assert step_metrics.clock_skew == 0 and not step_metrics.unknown


def test_steps_that_are_not_reported_yet_do_not_count_as_slow() -> None:
    status = job_status(progress_rows(*BEGUN), 1085.0, FIRST + 100)
    assert status.time_breakdown["slow"] == 0
    assert status.progress is not None
    assert (status.progress.tokens_per_second, status.progress.seconds_left) == (10, 970)


def test_steps_that_a_snapshot_brings_from_an_earlier_start_do_not_end_the_startup() -> None:
    ended = {"event": "finish", "at": 1090.0, "outcome": "saved", "reason": ""}
    again = {"event": "restart", "at": 2000.0, "loop": "megatron"}
    later = (step(3, 1075.0), step(4, 1085.0), step(5, 2040.0, 2), step(6, 2050.0, 2))
    resumed = (plan(2010.0, 2, 2), *phases(2, 2020.0, 2025.0, 2030.0))
    spent = progress_rows(*BEGUN, ended, again, *resumed, *later).time_breakdown.seconds()
    assert (spent["startup"], spent["rebuild"]) == (60, 0)


def test_such_steps_get_their_lines_though_their_plan_is_unknown() -> None:
    plan = first_plan()
    reports = [step_done(3, member, 4, 10.0) for _, member in plan.placement]
    for resume_step, lines in (5, [(4, 3)]), (4, []):
        log = StepAssembler({9: replace(plan, generation=9, resume_step=resume_step)})
        due = [each.line for report in reports for each in log.add_report(report)]
        assert [(line.step, line.generation) for line in due] == lines


def test_status_says_where_snapshots_are_and_what_is_left_out() -> None:
    text = shown(*RECOVERED)
    for words in (
        "50007",
        "1 replica of TP1 x PP1",
        "after every iteration, on two nodes",
        "dropped",
    ):
        assert words in text
    assert "slot" not in text
    alone = shown(BEGUN[0], plan(1010.0, 1, 2, copies=1))
    assert "only in the agent's memory on this host. If the host or its agent is lost" in alone


def test_rare_snapshots_are_in_status_and_metrics_until_the_next_plan() -> None:
    rare = {"event": "snapshot_interval", "at": 1070.0, "step": FIRST + 3, "steps": 4.0}
    assert "only every 4 iterations (because the network cannot keep up)" in shown(*BEGUN, rare)
    assert job_status(progress_rows(*BEGUN), 1300.0).condition is Condition.SILENT
    assert job_status(progress_rows(*BEGUN, rare), 1300.0).condition is Condition.STEPPING
    metrics, intervals = JobMetrics("1"), []
    for entries in ([*BEGUN, rare], RECOVERED[len(BEGUN) :]):
        for entry in entries:
            metrics.add(typed(entry))
        values = {s.name: s.value for each in metrics.collect(1200.0) for s in each.samples}
        intervals.append(values["everstep_snapshot_interval_steps"])
    assert intervals == [4, 1]
    assert (values["everstep_step"], values["everstep_tokens_total"]) == (FIRST + 6, 700)
    assert values["everstep_checkpoint_stall_seconds_total"] == 5


def test_the_cost_and_the_age_of_snapshots_are_in_status_and_metrics() -> None:
    when = {"at": 1070.0, "step": FIRST + 3}
    entries = (
        *BEGUN,
        {"event": "snapshot_interval", **when, "steps": 4.0, "cause": "overhead"},
        {"event": "snapshot_cost", **when, "generation": 1, "buffers": 2, "overhead": 0.009},
    )
    assert "every 4 iterations (to save time, see megatron.max_snapshot_overhead)" in shown(
        *entries
    )
    assert "4 copies of the state in host memory, and 0.90% more time" in shown(*entries)
    metrics = JobMetrics("1")
    for entry in entries:
        metrics.add(typed(entry))
    values = {s.name: s.value for each in metrics.collect(1200.0) for s in each.samples}
    age = 1200 - values["everstep_last_commit_timestamp_seconds"]
    names = "buffers", "overhead_ratio", "overhead_limited", "age_seconds"
    assert [values[f"everstep_snapshot_{name}"] for name in names] == [2, 0.009, 1, age]


SPACED = [*BEGUN, {"event": "snapshot_interval", "at": 1070.0, "step": FIRST + 3, "steps": 50.0}]
TRAINED = StepTrained(
    1, Member(DeviceId(0, 0), 1), FIRST + 30, replace(STEP_METRICS, loss=1.25), 1335.0, 1345.0
)


def test_status_shows_an_uncommitted_step_until_a_recovery_undoes_it() -> None:
    stats = progress_rows(*SPACED)
    before = job_status(stats, 1350.0, FIRST + 100)
    stats.add(notice_of(TRAINED))
    status = job_status(stats, 1350.0, FIRST + 100)
    assert status == replace(before, trained=notice_of(TRAINED))
    Console(file=(text := io.StringIO()), width=250).print(render(status, verbose=True))
    for part in "50031/50100, trained", "1.2500", "iteration 50003, which ended":
        assert part in text.getvalue()
    assert job_status(stats, 1500.0).condition is Condition.SILENT
    for entry in plan(1400.0, 2, 1), *phases(2, 1401.0, 1402.0, 1403.0):
        stats.add(typed(entry))
    assert job_status(stats, 1404.0).trained is None and stats.reached == FIRST + 2


def test_an_uncommitted_step_changes_only_its_own_metrics() -> None:
    metrics, found = JobMetrics("1"), []
    for entries in map(typed, SPACED), [notice_of(TRAINED)]:
        for entry in entries:
            metrics.add(entry)
        found.append({(s.name, s.value) for it in metrics.collect(1350.0) for s in it.samples})
    assert dict(found[1] - found[0]) == {
        "everstep_trained_step": FIRST + 30,
        "everstep_trained_loss": 1.25,
        "everstep_trained_step_seconds": 10.0,
        "everstep_trained_timestamp_seconds": 1345.0,
    }


def test_the_panel_shows_an_uncommitted_step() -> None:
    console = Console(file=(text := io.StringIO()), width=250, force_terminal=True, _environ={})
    with view(
        console, "gpt", ParallelConfig(tensor=1, replicas=2), FIRST + 100, "megatron"
    ) as show:
        for entry in *map(typed, SPACED), notice_of(TRAINED):
            show(entry)
    assert "50031/50100" in text.getvalue()


def test_an_uncommitted_step_reaches_readers_but_no_record(tmp_path: Path) -> None:
    heard: list[Any] = []
    recorder, reader = Recorder(tmp_path, "gpt", {}, heard.append), RunReader(tmp_path)
    tail = RunTail(tmp_path, heard.append)
    recorder.write()
    recorder.record(1355.0, NodeProgress(0, (TRAINED,)))
    assert recorder.waiting
    recorder.write()
    tail.deliver()
    assert [*heard, *reader.read(), *reader.read()] == [notice_of(TRAINED)] * 3
    assert tail.reached == FIRST + 30 and not recorder.waiting
    assert [path.name for path in tmp_path.iterdir() if path.stat().st_size] == ["trained.json"]
    (tmp_path / "trained.json").write_text("{")
    assert not [*RunReader(tmp_path).read()]


def test_a_job_that_waits_for_gpus_says_so_and_is_not_silent() -> None:
    waits = {"event": "waiting_for_devices", "at": 1090.0, "reason": "1 of 2", "seconds": 3600.0}
    status = job_status(progress_rows(*RECOVERED[: len(BEGUN) + 2], waits), 4000.0)
    assert (status.condition, status.reason) == (
        Condition.RECOVERING,
        "The job is waiting for GPUs: 1 of 2",
    )


@pytest.mark.parametrize("is_terminal", [False, True])
def test_the_view_shows_a_traceback_once_and_leaves_steps_to_megatron(is_terminal: bool) -> None:
    error = {
        "event": "script_error", "at": 1070.0, "step": FIRST + 3, "member": "node0/0#1",
        "error": "KeyError: 'x'", "traceback": "Traceback:\n  File {train.py}\nKeyError: 'x'",
    }  # fmt: skip
    console = Console(file=(text := io.StringIO()), force_terminal=is_terminal, _environ={})
    with view(console, "gpt", ParallelConfig(replicas=2), FIRST + 100) as listen:
        for entry in (*BEGUN, error):
            listen(typed(entry))
    assert text.getvalue().count("File {train.py}") == 1
    assert "[gpt] step" not in text.getvalue()
    assert ("on two nodes" in text.getvalue()) == is_terminal
    assert "iteration 50004: the script failed on node0/0: KeyError: 'x'" in shown(*BEGUN, error)


def test_what_is_loaded_is_named_by_megatrons_iterations() -> None:
    refused = describe(entry_of("checkpoint_refused", {"step": 9, "tier": "local", "reason": "x"}))
    assert refused == "The snapshot on disk of iteration 10 cannot be loaded: x."
    restored = describe(entry_of("restored", {"step": 10, "checkpoint": "iter_0000010"}))
    assert restored == "Training resumes after iteration 10, from iter_0000010."


def test_the_loss_chart_begins_where_the_run_did() -> None:
    losses = Series()
    for number in range(10):
        losses.add(FIRST + number, 2.0)
    chart = step_chart("the loss", losses)
    assert ">50000<" in chart and ">0<" not in chart


def test_a_run_that_moved_in_is_compared_from_its_first_step(tmp_path: Path) -> None:
    for name, first in (("whole", 0), ("moved", 3)):
        (tmp_path / name).mkdir()
        lines = ({"step": n, "loss": 1.0, "sample_digest": str(n)} for n in range(first, 6))
        (tmp_path / name / "steps.jsonl").write_text("".join(f"{json.dumps(n)}\n" for n in lines))
    found = compare_runs(tmp_path / "whole", tmp_path / "moved", 0.0)
    assert (found.equal, found.from_step) == (True, 3)
