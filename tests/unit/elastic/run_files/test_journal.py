"""The files of a run, with the names that other programs read: a contract."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
from builders import STEP_METRICS, failed, step_done
from journals import entry_of, event_of
from megatron_stage import MegatronStage, shape_of
from msgspec.structs import astuple, replace

from everstep.elastic.controller.base.events import Finish
from everstep.elastic.controller.base.journal_entries import failure_entry
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.protocol.journal.encoding import entry_to_json
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import QuiesceEntry
from everstep.elastic.protocol.messages import AgentRecord, FaultFired, NodeProgress, StepMetrics
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.ownership import signed
from everstep.elastic.run_files.run_dir import read_inputs
from everstep.elastic.run_files.steps import OPTIONAL

STEP_FIELDS = [
    "step",
    "generation",
    "loss",
    "grad_norm",
    "tokens",
    "sample_digest",
    "valid_loss",
    "loss_scale",
    "learning_rate",
    "seconds",
    "samples_per_second",
    "degrees",
    "at",
    "valid_seconds",
    "weights_digest",
    "data_seconds",
    "slowest",
]
PAGE = Path(__file__).parents[4] / "docs" / "run-directory.md"
SUMMARY_FIELDS = [
    "job",
    "committed_steps",
    "lost_steps",
    "restored_steps",
    "restores",
    "redone_steps",
    "redone_samples",
    "skipped_updates",
    "anomalies",
    "generations",
    "failures",
    "incidents",
    "hangs",
    "final_loss",
    "goodput",
    "steadiness",
    "ledger_goodput",
    "ledger",
    "outcome",
    "loop",
    "first_step",
    "script_errors",
]
FAILURE_FIELDS = [
    "id",
    "kind",
    "device",
    "at_step",
    "phase",
    "action",
    "detect_seconds",
    "recover_seconds",
    "reason",
]


NO_NUMBER = msgspec.structs.replace(STEP_METRICS, grad_norm=float("nan"))


class Heard:
    """A listener that remembers."""

    def __init__(self) -> None:
        self.events: list[tuple[str, dict[str, Any]]] = []

    def __call__(self, entry: Any) -> None:
        fields = entry_to_json(entry) if isinstance(entry, JournalEntry) else dict(entry)
        self.events.append((event_of(entry), fields))


def written(recorder: Recorder, name: str) -> list[dict[str, Any]]:
    recorder.write()
    return [json.loads(line) for line in (recorder.run_dir / name).read_text().splitlines()]


@pytest.fixture
def stage() -> MegatronStage:
    return MegatronStage(shape_of(replicas=2))


@pytest.fixture
def heard() -> Heard:
    return Heard()


@pytest.fixture
def recorder(tmp_path: Path, stage: MegatronStage, heard: Heard) -> Recorder:
    return Recorder(tmp_path, "job", stage.controller.plans, heard)


def commit(
    recorder: Recorder, stage: MegatronStage, step: int, generation: int = 1, **fields: Any
) -> None:
    for member in stage.ranks:
        report = step_done(generation, member, step, 10.0 + step, **fields)
        recorder.record(10.0, NodeProgress(0, (report,)))


def test_a_line_of_steps_has_the_contract_s_fields_in_order(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage, heard: Heard
) -> None:
    commit(recorder, stage, 0)
    (line,) = written(recorder, "steps.jsonl")
    assert list(line) == STEP_FIELDS
    assert line["degrees"] == [[2], [2]]
    assert [event for event, _ in heard.events] == ["resumed", "step"]


class LongerFigures(StepMetrics, frozen=True, array_like=True, kw_only=True):
    """The figures with one more field."""

    temperature: float


def test_a_new_figure_is_a_field_of_the_line_by_itself(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage
) -> None:
    commit(recorder, stage, 0, step_metrics=LongerFigures(*astuple(STEP_METRICS), temperature=31.5))
    (line,) = written(recorder, "steps.jsonl")
    step_metrics = [
        each
        for each in StepMetrics.__struct_fields__
        if each not in (*OPTIONAL, "metrics", "stage")
    ]
    end = STEP_FIELDS.index(step_metrics[-1]) + 1
    assert STEP_FIELDS[end - len(step_metrics) : end] == step_metrics
    assert list(line) == [*STEP_FIELDS[:end], "temperature", *STEP_FIELDS[end:]]
    assert line["temperature"] == 31.5


def test_the_documents_list_the_fields_of_a_line() -> None:
    listed = re.search(r"a line for each committed step: `([^`]+)`", PAGE.read_text())
    assert listed is not None
    assert re.split(r",\s+", listed[1]) == STEP_FIELDS


def test_the_journal_takes_notes_and_the_end_with_time_and_name(
    tmp_path: Path, recorder: Recorder, heard: Heard
) -> None:
    quiesce = {"generation": 2, "urgent": True, "lost": ["node0/1#1"], "awaited": 3, "reason": "x"}
    recorder.record(3.5, QuiesceEntry(**quiesce))
    recorder.record(4.0, Finish("halted", "no worker is left"))
    entries = written(recorder, "journal.jsonl")
    assert entries == [
        {"at": 3.5, "event": "quiesce", **quiesce},
        {
            "at": 4.0,
            "event": "finish",
            "outcome": "halted",
            "reason": "no worker is left",
            "stopped_by": None,
        },
    ]
    assert [fields for _, fields in heard.events] == entries


def test_workers_are_noted_when_they_change_only(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage
) -> None:
    record = AgentRecord(0, 1, stage.devices[:2], tuple(stage.ranks[:1]), "node0:7")
    recorder.record(1.0, record)
    recorder.record(2.0, record)
    recorder.record(3.0, AgentRecord(0, 1, stage.devices[:2], (), "node0:7"))
    entries = written(recorder, "journal.jsonl")
    assert [(e["at"], e["event"], e["ready"]) for e in entries] == [
        (1.0, "workers_ready", ["node0/0#1"]),
        (3.0, "workers_ready", []),
    ]


def test_a_gpu_is_noted_when_it_degrades_and_when_it_recovers(
    recorder: Recorder, stage: MegatronStage
) -> None:
    gpus = tuple(stage.devices[:1])
    for degraded in ((), gpus, gpus, ()):
        recorder.record(1.0, AgentRecord(0, 1, gpus, (), "node0:7", degraded=degraded))
    entries = written(recorder, "journal.jsonl")
    assert [entry.get("degraded") for entry in entries] == [None, ["node0/0"], None]


def test_figures_that_are_no_numbers_are_noted(recorder: Recorder, stage: MegatronStage) -> None:
    commit(recorder, stage, 0, step_metrics=NO_NUMBER)
    _, non_finite = written(recorder, "journal.jsonl")
    assert (non_finite["event"], non_finite["step"]) == ("non_finite", 0)
    assert written(recorder, "steps.jsonl")[0]["grad_norm"] is None


def test_the_summary_has_the_contract_s_fields_and_follows_from_the_files(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage
) -> None:
    stage.commit(0)
    stage.kill(stage.ranks[1].device)
    stage.answer()
    for effect in stage.effects:
        if isinstance(effect, JournalEntry):
            recorder.record(3.0, effect)
    commit(recorder, stage, 1, generation=2)
    recorder.record(20.0, Finish("completed", "done"))
    recorder.conclude()
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert list(summary) == SUMMARY_FIELDS
    assert [list(entry) for entry in summary["failures"]] == [
        [*FAILURE_FIELDS, "log", "after", "line"]
    ]
    assert summary["failures"][0]["action"] == stage.plan.action
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "journal.jsonl",
        "steps.jsonl",
        "summary.json",
    ]


def test_the_end_writes_the_steps_that_were_still_awaited(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage
) -> None:
    report = step_done(1, stage.ranks[0], 0, 10.0)
    recorder.record(10.0, NodeProgress(0, (report,)))
    assert written(recorder, "steps.jsonl") == []
    recorder.record(11.0, Finish("interrupted", "enough"))
    recorder.conclude()
    assert json.loads((tmp_path / "summary.json").read_text())["committed_steps"] == 1
    assert [line["step"] for line in written(recorder, "steps.jsonl")] == [0]


def plan_fields(generation: int) -> dict[str, Any]:
    return {
        "generation": generation,
        "action": "CONTINUE",
        "reason": "start",
        "redone": False,
        "redone_samples": 0,
        "lost_steps": 0,
    }


def test_a_leader_lost_before_the_line_of_a_step_loses_nothing_of_it(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage, heard: Heard
) -> None:
    commit(recorder, stage, 0, step_metrics=NO_NUMBER)
    recorder.write()
    (tmp_path / "steps.jsonl").write_text("")
    successor = Recorder(tmp_path, "job", stage.controller.plans, heard)
    commit(successor, stage, 0, step_metrics=NO_NUMBER)
    commit(successor, stage, 1)
    events = [entry["event"] for entry in written(successor, "journal.jsonl")]
    assert events == ["resumed", "non_finite"]
    assert [line["step"] for line in written(successor, "steps.jsonl")] == [0, 1]


@pytest.mark.parametrize(
    ("kind", "severity", "counts"), [("process_exit", "transient", False), ("xid", "fatal", True)]
)
def test_late_report_of_a_lost_node_counts_only_if_hardware_failed(
    recorder, stage, kind, severity, counts
):
    late = failure_entry(
        failed(stage.ranks[0], 400.0),
        phase=Phase.RUNNING,
        step_in_flight=5,
        placed=False,
        generation=1,
    )
    recorder.record(1.0, replace(late, kind="node_lost", severity="fatal"))
    recorder.record(400.0, replace(late, kind=kind, severity=severity))
    kinds = [entry["kind"] for entry in written(recorder, "journal.jsonl")]
    assert kinds == (["node_lost", kind] if counts else ["node_lost"])


def test_a_fault_of_a_node_is_noted_for_each_worker_whoever_leads(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage, heard: Heard
) -> None:
    first, second = (FaultFired(1, member, 4, "vote", 9.0) for member in stage.ranks[:2])
    recorder.record_missed_faults(9.0, NodeProgress(0, (first,)))
    recorder.write()
    successor = Recorder(tmp_path, "job", stage.controller.plans, heard, faults=(1, 2))
    successor.record_missed_faults(9.0, NodeProgress(0, (first, second)))
    successor.record(10.0, Finish("completed", "done"))
    entries = [(e["event"], e.get("member")) for e in written(successor, "journal.jsonl")]
    assert entries == [
        ("fault_injected", str(first.member)),
        ("fault_injected", str(second.member)),
        ("fault_not_injected", None),
        ("finish", None),
    ]


def test_a_successor_drops_what_is_torn_and_names_what_is_damaged(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage, heard: Heard
) -> None:
    for step in range(3):
        commit(recorder, stage, step)
    recorder.write()
    steps, entries = tmp_path / "steps.jsonl", tmp_path / "journal.jsonl"
    first, _, third = steps.read_text().splitlines(keepends=True)
    steps.write_text(f"{first}{'[' * 100_000}\n{third[:-20]}")
    entries.write_text(entries.read_text() + '{"at": 3.0, "event": "pl')
    heard.events.clear()
    successor = Recorder(tmp_path, "job", stage.controller.plans, heard)
    successor.record_findings(5.0)
    commit(successor, stage, 1)
    commit(successor, stage, 2)
    _, damaged = written(successor, "journal.jsonl")
    assert (
        damaged["event"] == "damaged_file"
        and f"{steps}, line 2: This is not JSON" in damaged["problem"]
    )
    assert [event for event, _ in heard.events] == ["damaged_file", "step", "step"]
    kept = [line for line in steps.read_text().splitlines() if not line.startswith("[")]
    assert [json.loads(line)["step"] for line in kept] == [0, 1, 2]
    third_leader = Recorder(tmp_path, "job", stage.controller.plans, heard)
    third_leader.record_findings(6.0)
    third_leader.record(7.0, Finish("completed", "done"))
    third_leader.conclude()
    events = [entry["event"] for entry in written(third_leader, "journal.jsonl")]
    assert events == ["resumed", "damaged_file", "finish"]
    assert json.loads((tmp_path / "summary.json").read_text())["committed_steps"] == 3


def test_reports_are_needed_until_their_line_is_written_and_another_behind_it(
    recorder: Recorder, stage: MegatronStage
) -> None:
    def report(step: int, revision: int) -> None:
        reports = tuple(step_done(1, member, step, 10.0) for member in stage.ranks)
        recorder.record(10.0, NodeProgress(0, reports), revision)

    recorder.write()
    assert recorder.waits_since is None
    report(0, revision=7)
    assert recorder.waits_since == 7
    recorder.write()
    assert recorder.waits_since == 7, "the last line may be found torn"
    report(1, revision=9)
    assert recorder.waits_since == 7
    recorder.write()
    assert recorder.waits_since == 9


def test_the_inputs_of_a_run_stay_in_its_directory(tmp_path: Path, stage: MegatronStage) -> None:
    run_dir = tmp_path / "run"
    inputs = {"config.yaml": signed(b"job: x\n")}
    recorder = Recorder(run_dir, "job", stage.controller.plans, Heard(), inputs=inputs)
    for _ in range(2):
        recorder.write()
        assert read_inputs(run_dir) == inputs
        shutil.rmtree(run_dir)


def test_a_job_that_begins_again_takes_all_steps_back(
    tmp_path: Path, recorder: Recorder, stage: MegatronStage, heard: Heard
) -> None:
    fired = NodeProgress(0, (FaultFired(1, stage.ranks[0], 2, "vote", 9.0),))
    recorder.add_entry(1.0, entry_of("plan", {**plan_fields(1), "resume_step": 0}))
    for step in range(3):
        commit(recorder, stage, step)
    recorder.record_missed_faults(9.0, fired)
    recorder.write()
    plans: dict[int, Plan] = {}
    again = Recorder(tmp_path, "job", plans, heard)
    assert again.has_plan
    again.add_entry(11.0, entry_of("restart", {}))
    assert not again.has_plan
    plans[2] = replace(stage.plan, generation=2)
    again.add_entry(12.0, entry_of("plan", {**plan_fields(2), "resume_step": 0}))
    commit(again, stage, 0, generation=2)
    # Of a worker that has the same number as one of the first start.
    again.record_missed_faults(13.0, fired)
    lines = [(line["step"], line["generation"]) for line in written(again, "steps.jsonl")]
    assert lines == [(0, 2)]
    events = [entry["event"] for entry in written(again, "journal.jsonl")]
    assert events[-5:] == ["restart", "plan", "taken_back", "resumed", "fault_injected"]


@pytest.mark.parametrize(
    ("returns", "expected"),
    [
        ([2], {2: 2.5}),
        ([2, 2], {2: 2.5}),
        ([4, 2], {2: 2.5}),
        ([4], {2: 2.5, 4: 1.5}),
        ([2, 1], {}),
    ],
)
def test_a_rollback_keeps_the_validation_of_the_iteration_that_it_returns_to(
    tmp_path: Path, stage: MegatronStage, returns: list[int], expected: dict[int, float]
) -> None:
    plans = {1: stage.plan}
    recorder = Recorder(tmp_path, "job", plans, Heard())
    for step in range(6):
        for member in stage.ranks:
            done = step_done(1, member, step, 10.0 + step)
            metrics = msgspec.structs.replace(
                done.step_metrics, valid_loss={2: 2.5, 4: 1.5}.get(step)
            )
            done = msgspec.structs.replace(done, step_metrics=metrics)
            recorder.record(10.0, NodeProgress(0, (done,)))
    for generation, step in enumerate(returns, start=2):
        plans[generation] = replace(stage.plan, generation=generation)
        fields = {**plan_fields(generation), "action": "RESTORE", "resume_step": step}
        recorder.add_entry(20.0, entry_of("plan", fields))
    for step in range(returns[-1], 6):
        commit(recorder, stage, step, generation=generation)
    lines = written(recorder, "steps.jsonl")
    assert [line["step"] for line in lines] == [*range(6)]
    assert {it["step"]: it["valid_loss"] for it in lines if it["valid_loss"]} == expected
    assert len({tuple(line) for line in lines}) == 1


def test_a_new_start_reports_the_error_of_an_earlier_start_again(recorder: Recorder) -> None:
    fields = {"step": 6, "generation": 1, "member": "", "error": "KeyError", "traceback": ""}
    error = entry_of("script_error", fields)
    recorder.add_entry(1.0, error)
    assert error in recorder.journaled
    recorder.add_entry(2.0, entry_of("restart", {}))
    assert error not in recorder.journaled
