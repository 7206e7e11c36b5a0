"""The output of `everstep status`, computed from a job's files."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import msgspec
import pytest
from journals import complete, entry_of, typed
from typer.testing import CliRunner

from benchmarks.lib.breakdowns import time_breakdown_of
from everstep.elastic.run_files.job_stats import Condition, JobStats, NewerJournal
from everstep.elastic.run_files.last_hour import HOUR
from everstep.elastic.run_files.progress import RecentSteps
from everstep.elastic.run_files.status import JobStatus, job_status
from everstep.trainer.cli.main import app
from everstep.trainer.views.report import report
from everstep.trainer.views.status import StatusReader, exit_code, watched
from tests.run_settings import write_settings

Entries = list[dict[str, Any]]
START: dict[str, Any] = {"event": "start", "at": 99.0, "job": "demo"}


def plan(at: float, generation: int, throughput: float = 1.0, **kwargs: Any) -> dict[str, Any]:
    return {
        "event": "plan",
        "at": at,
        "generation": generation,
        "action": "CONTINUE" if throughput == 1.0 else "REDUCE_TP",
        "reason": "a reason",
        "throughput": throughput,
        "redone": False,
        "lost_steps": 0,
        "kept_samples": 0,
        "redone_samples": 0,
        "degrees": [[4], [4]] if throughput == 1.0 else [[4], [3]],
        "slots": {"replica 1 slot 2": "node1/2#1" if throughput == 1.0 else None},
    } | kwargs


def status_of(journal: Entries, lines: Entries, now: float) -> JobStatus:
    stats = JobStats()
    entries = [*journal, *({"event": "step", **line} for line in lines)]
    for entry in sorted(entries, key=lambda each: each["at"]):
        stats.add(typed(entry))
    return job_status(stats, now)


def running(at: float, generation: int) -> dict[str, Any]:
    return {"event": "running", "at": at, "generation": generation}


def steps(*times: float) -> Entries:
    return [
        {"step": step, "generation": 1, "seconds": 1.0, "loss": 2.0, "at": at}
        for step, at in enumerate(times)
    ]


FAILURE = {
    "event": "failure", "id": "node1/2#1", "kind": "process_exit", "severity": "fatal",
    "device": "node1/2", "member": "node1/2#1", "evidence": "killed", "signals": [],
    "fault_at": None, "fault_phase": None, "phase": "running", "at_step": 3, "placed": True,
    "generation": 1, "detected_at": 107.0, "at": 107.0,
}  # fmt: skip
QUIESCE = {"event": "quiesce", "at": 107.1, "urgent": True, "reason": "node1/2 failed"}
BEGUN = [START, plan(100.0, 1), running(103.0, 1)]
LOST = [*BEGUN, FAILURE, QUIESCE]


def finish(outcome: str) -> dict[str, Any]:
    return {"event": "finish", "at": 108.0, "outcome": outcome, "reason": "so it ended"}


@pytest.mark.parametrize(
    ("journal", "after", "condition", "since"),
    [
        ([START], 5.0, "starting", 99.0),
        (BEGUN, 5.0, "stepping", 103.0),
        (BEGUN, 500.0, "silent", 106.0),
        (LOST, 5.0, "recovering", 107.1),
        (LOST, 5000.0, "silent", 107.1),
        ([*LOST, plan(107.5, 2, 0.875), running(107.8, 2)], 5.0, "degraded", 107.8),
        ([*BEGUN, finish("halted")], 5000.0, "halted", 108.0),
        ([*BEGUN, finish("completed")], 5000.0, "completed", 108.0),
        ([*BEGUN, finish("saved"), {"event": "restart", "at": 109.0}], 5.0, "starting", 109.0),
    ],
)
def test_the_condition_follows_from_the_last_entries(
    journal: Entries, after: float, condition: str, since: float
) -> None:
    lines = steps(104.0, 105.0, 106.0) if len(journal) > 1 else []
    found = status_of(journal, lines, journal[-1]["at"] + after)
    assert (found.condition, found.since) == (condition, since)


def test_what_is_missing_and_what_failed_is_named() -> None:
    quarantined = {
        "event": "quarantined", "at": 107.2, "device": "node1/2", "release_at": 200.0,
        "reason": "3 failures",
    }  # fmt: skip
    journal = [*LOST, quarantined, plan(107.5, 2, 0.875), running(107.8, 2)]
    found = status_of(journal, steps(104.0, 105.0, 106.0), 110.0)
    assert found.degrees == ((4,), (3,))
    assert found.vacant == ("replica 1 slot 2",)
    assert [each.device for each in found.quarantined] == ["node1/2"]
    assert [(each["kind"], each["action"]) for each in found.failures] == [
        ("process_exit", "REDUCE_TP")
    ]
    over = {"event": "quarantine_over", "at": 109.0, "device": "node1/2"}
    assert status_of([*journal, over], [], 110.0).quarantined == ()


def test_goodput_is_that_of_the_whole_run_and_of_the_last_hour() -> None:
    times = [104.0 + second for second in range(3600)]
    # It stood still for an hour, and has worked for another since.
    times += [times[-1] + HOUR + second for second in range(1, 3601)]
    journal = [*BEGUN, running(times[-1], 1)]
    found = status_of(journal, steps(*times), times[-1])
    assert found.goodput == pytest.approx(2 / 3, abs=0.01)
    assert found.goodput_last_hour == pytest.approx(1.0, abs=0.01)


def test_spare_workers_are_named() -> None:
    ready = {"event": "workers_ready", "at": 101.0, "node": 1, "ready": ["node1/2#1", "node1/3#1"]}
    assert status_of([*BEGUN, ready], [], 105.0).spares == ("node1/3#1",)


def test_a_newer_journal_is_refused_and_unknown_entries_are_counted() -> None:
    stats = JobStats()
    stats.add(entry_of("start", {**START, "format": 1}))
    stats.add(entry_of("something_new", {"at": 100.0}))
    assert stats.unknown == {"something_new": 1}
    with pytest.raises(
        NewerJournal, match="has format 7, but this version reads only formats up to 1"
    ):
        stats.add(entry_of("start", {**START, "format": 7}))


def write(run_dir: Path, journal: Entries, lines: Entries) -> None:
    for name, entries in ("journal.jsonl", journal), ("steps.jsonl", lines):
        (run_dir / name).write_text(
            "".join(json.dumps(complete(entry)) + "\n" for entry in entries)
        )


@pytest.mark.parametrize(
    ("outcome", "code"),
    [
        ("completed", 1),  # The failed GPU has not come back.
        ("halted", 3),
        ("resume_to_disambiguate", 3),
        ("failed_on_result_validation", 3),
    ],
)
def test_the_command_prints_and_ends_by_the_urgency(
    tmp_path: Path, outcome: str, code: int
) -> None:
    write(tmp_path, [*LOST, plan(107.5, 2), finish(outcome)], steps(104.0, 105.0, 106.0))
    printed = CliRunner().invoke(app, ["status", str(tmp_path)])
    assert printed.exit_code == code, printed.output
    assert f"demo: {outcome}" in printed.output
    assert "node1/2 failed" in printed.output
    as_json = CliRunner().invoke(app, ["status", str(tmp_path), "--json"])
    assert json.loads(as_json.output)["condition"] == Condition(outcome)


def test_a_directory_without_a_run_is_refused(tmp_path: Path) -> None:
    (tmp_path / "notes.txt").touch()
    found = CliRunner().invoke(app, ["status", str(tmp_path)])
    assert found.exit_code == 2
    assert "journal.jsonl is missing or empty. The directory contains notes.txt" in found.output


@pytest.mark.parametrize("folder", ["", "run/logs"])
def test_status_before_the_first_journal_entry_says_to_wait(tmp_path: Path, folder: str) -> None:
    (tmp_path / folder).mkdir(parents=True, exist_ok=True)
    found = CliRunner().invoke(app, ["status", str(tmp_path / "run")])
    assert found.exit_code == 2
    assert "try again once it starts its workers" in found.output


def test_the_parent_of_a_run_directory_gets_a_suggestion(tmp_path: Path) -> None:
    (tmp_path / "gpt").mkdir()
    write(tmp_path / "gpt", LOST, steps(104.0))
    found = CliRunner().invoke(app, ["status", str(tmp_path)])
    assert found.exit_code == 2
    assert f"Did you mean {tmp_path / 'gpt'}?" in found.output


def test_a_lost_gpu_is_no_longer_listed_as_slowest() -> None:
    ratios = {"node1/2": 1.08, "node0/0": 1.04}
    speeds = {"event": "device_speeds", "at": 105.0, "step": 0, "slowest": ratios}
    assert status_of([*LOST, speeds], steps(104.0), 108.0).slowest_devices == {"node0/0": 1.04}


def test_gpus_that_keep_up_are_not_listed_as_slowest(tmp_path: Path) -> None:
    ratios = {"node0/0": 1.04, "node0/1": 0.88}
    speeds = {"event": "device_speeds", "at": 105.0, "step": 0, "slowest": ratios}
    write(tmp_path, [*BEGUN, speeds], steps(104.0))
    output = CliRunner().invoke(app, ["status", "-v", str(tmp_path)]).output
    assert "node0/0 1.04 x" in output and "0.88 x" not in output


def test_status_and_report_have_the_same_figures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("everstep.elastic.run_files.status.SILENT_SECONDS", float("inf"))
    more = {"tokens": 4096, "learning_rate": 3e-4, "grad_norm": 0.75}
    lines = [line | more for line in steps(*range(104, 124))]
    for step in (0, 10):
        lines[step] |= {"valid_loss": 2.25, "valid_seconds": 5.0, "seconds": 6.0}
    write(tmp_path, BEGUN, lines)
    write_settings(tmp_path / "config.yaml", "train: {steps: 80}")
    printed = CliRunner().invoke(app, ["status", "-v", str(tmp_path)], env={"COLUMNS": "80"}).output
    # 60 steps of a second are left, and 6 validations of 5.
    stats = ("20/80", "4,096", "90 s", "3.00e-04", "2.2500 (iteration 10)")
    for text in (printed, report(tmp_path)):
        assert [each for each in stats if each not in text] == []


def test_steps_that_are_taken_again_take_their_figures_with_them() -> None:
    recent = RecentSteps()
    for line in steps(1.0, 2.0, 3.0):
        recent.add([line | {"valid_loss": None if line["step"] == 1 else 2.0}])
    for step, seconds in (1, 600.0), (2, 2.0):
        recent.add([{"step": step, "generation": 2, "seconds": seconds, "loss": 2.0}])
    found = recent.progress(10)
    assert found is not None and (found.valid_step, found.seconds_left) == (-1, 14.0)


def test_a_validation_keeps_its_iteration_if_the_next_ones_are_skipped() -> None:
    recent = RecentSteps()
    for step, valid_loss in (39, None), (45, 2.0):
        recent.add([{"step": step, "seconds": 1.0, "loss": 2.0, "valid_loss": valid_loss}])
    assert recent.progress(50).valid_step == 39


def test_watching_prints_what_changes_and_ends_with_the_job(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("everstep.trainer.views.status.WATCH_SECONDS", 0)
    first = status_of(BEGUN, steps(104.0), 105.0)
    last = status_of([*BEGUN, finish("halted")], steps(104.0, 105.0), 110.0)
    assert list(watched(first, iter([first, last]).__next__)) == [first, first, last]
    assert capsys.readouterr().out.splitlines() == [
        "[demo] stepping  iteration 1  loss 2.0000",
        "[demo] halted  iteration 2  loss 2.0000  so it ended",
    ]


@pytest.mark.parametrize("seed", range(10))
def test_batches_give_the_time_breakdown_of_single_lines(tmp_path: Path, seed: int) -> None:
    draw, journal, lines, at, generation = random.Random(seed), [START], [], 100.0, 0
    for step in range(500):
        if not step or draw.random() < 0.02:
            generation += 1
            resumed = {
                "event": "phase_done",
                "at": at + 0.2,
                "done_at": at + 0.2,
                "phase": "resume",
            }
            journal += [plan(at + 0.1, generation, draw.choice([1.0, 0.875])), resumed]
        if draw.random() < 0.02:
            journal += [
                {"event": "checkpoint", "at": at + 0.3, "step": step, "blocked_seconds": 0.1}
            ]
        at += draw.uniform(0.5, 2.0)
        more = {"step": step, "generation": generation, "valid_seconds": 0.2 * (step % 70 == 0)}
        if draw.random() < 0.99:
            lines.append(steps(at)[0] | more)
    journal.append(finish("completed") | {"at": at})
    write(tmp_path, journal, lines)
    expected = time_breakdown_of(list(map(typed, journal)), lines).seconds()
    assert StatusReader(tmp_path).read().time_breakdown == pytest.approx(expected, abs=1e-3)


def test_a_wait_for_data_has_its_own_condition_and_its_own_time():
    activity = "waiting_for_data"
    slow = {"event": "user_code_slow", "at": 115.0, "step": 2, "activity": activity}
    slow |= {"began_at": 105.0, "limit_seconds": 600.0, "reason": "node0/0 waits"}
    returned = {"event": "user_code_returned", "at": 406.0, "step": 2, "ended_at": 405.0}
    waiting = status_of([*BEGUN, slow], steps(104.0, 105.0), now=400.0)
    assert (waiting.condition, waiting.since, waiting.reason) == (activity, 105.0, "node0/0 waits")
    assert status_of([*BEGUN, slow], steps(104.0, 105.0), now=800.0).condition is Condition.SILENT
    resume = {"event": "phase_done", "at": 103.0, "phase": "resume", "done_at": 103.0}
    after = status_of([*BEGUN, resume, slow, returned], steps(104, 105, 406, 407, 408), now=408.0)
    assert after.condition is Condition.STEPPING
    assert (after.time_breakdown[activity], after.time_breakdown["slow"]) == (
        300.0,
        pytest.approx(0.0, abs=0.1),
    )


def test_status_and_report_after_a_rollback_that_a_failure_interrupts(tmp_path: Path) -> None:
    def resumed(at: float) -> dict[str, Any]:
        return {"event": "phase_done", "at": at, "done_at": at, "phase": "resume"}

    journal = [
        *(START | {"loop": "megatron"}, plan(100.0, 1), resumed(103.0)),
        *({"event": "checkpoint", "at": 104.5 + n, "step": n, "tier": "shared"} for n in (2, 5)),
        {"event": "anomaly", "at": 111.0, "step": 6, "kind": "spike", "reason": "loss 40"},
        QUIESCE | {"at": 112.0},
        {"event": "steps_corrupt", "at": 112.0, "generation": 1, "step": 3, "last_step": 8},
        {"event": "rollback", "at": 112.0, "generation": 1, "step": 8}
        | {"data": [3, 8], "resume_step": 3},
        plan(113.0, 2, action="RESTORE"),
        {"event": "taken_back", "at": 113.0, "generation": 2, "step": 3, "steps": 5},
        *(plan(114.0, 3), resumed(115.0), finish("saved") | {"at": 117.0}),
    ]
    later = [line | {"step": 9 + line["step"], "generation": 3} for line in steps(116.0, 117.0)]
    for name, lines in ("journal", journal), ("steps", [*steps(104.0, 105.0, 106.0), *later]):
        text = "".join(f"{json.dumps(complete(line))}\n" for line in lines)
        (tmp_path / f"{name}.jsonl").write_text(text)

    found = json.loads(CliRunner().invoke(app, ["status", str(tmp_path), "--json"]).stdout)
    assert (found["step"], found["checkpoint"], found["skipped_batches"]) == (10, 2, [[3, 8]])
    # The median step time is approximate.
    assert (found["ledger"]["productive"], found["ledger"]["redo"]) == (pytest.approx(5, 0.01), 6)
    shown, page = CliRunner().invoke(app, ["status", "-v", str(tmp_path)]).stdout, report(tmp_path)
    for text in "loss 40", "from iteration 9 back to iteration 3", "iterations 4-9":
        assert text in shown
        assert text in page
    assert "spike in iteration 7" in page and "<title>iterations 4-9: abandoned" in page
    assert 'class="spike"' not in page


def test_gpu_is_listed_as_lost_until_it_has_a_new_worker() -> None:
    def lost_after(*ready: str, **kwargs: Any) -> list[tuple[str, str]]:
        entry = {"event": "workers_ready", "at": 108.0, "node": 1, "ready": ready, **kwargs}
        return [(gpu.device, gpu.reason) for gpu in status_of([*LOST, entry], [], 109.0).lost_gpus]

    assert lost_after("node1/0#1") == lost_after("node1/2#1") == [("node1/2", "killed")]
    assert lost_after("node1/2#2") == []
    # A new pod numbers its remaining GPUs from 0.
    assert lost_after("node1/2#9", absent=["node1/3"]) == [
        ("node1/3", "the node started without it")
    ]


SAVED_AT_LAST_STEP = {"event": "checkpoint", "at": 107.0, "step": 2, "bytes": 1}
FAILED_SAVE = {
    "event": "checkpoint_given_up", "at": 106.5, "step": 2, "reason": "disk full", "failures": 1,
}  # fmt: skip


@pytest.mark.parametrize(
    ("journal", "after", "code"),
    [
        (BEGUN, 5, 0),
        (LOST, 5, 0),
        ([*LOST, plan(107.5, 2, 0.875), running(107.8, 2)], 5, 1),
        ([*BEGUN, FAILED_SAVE], 5, 3),
        (BEGUN, 500, 4),
        ([*BEGUN, finish("saved")], 60, 0),
        ([*BEGUN, finish("saved")], 7200, 3),
        ([*LOST, finish("saved")], 60, 1),
        ([*BEGUN, finish("interrupted")], 60, 1),
        ([*BEGUN, SAVED_AT_LAST_STEP, finish("interrupted")], 60, 0),
        ([*BEGUN, finish("interrupted") | {"stopped_by": "command"}], 7200, 0),
    ],
)
def test_the_exit_code_says_how_soon_somebody_must_act(journal, after, code):
    now = 108.0 + after
    assert exit_code(status_of(journal, steps(104.0, 105.0, 106.0), now), now) == code


def test_a_saved_job_becomes_overdue_also_in_the_store_which_has_no_time_of_its_end():
    saved = status_of([*BEGUN, finish("saved")], steps(104.0), 108.0)
    stored = msgspec.structs.replace(saved, since=None)
    assert [exit_code(stored, now) for now in (200.0, 7200.0)] == [0, 3]


@pytest.mark.parametrize(
    ("job", "folder", "name"),
    [
        ("pretrain-gpt", "runs/llama[8b]", "llama[8b]"),
        ("pretrain-gpt", "llama/run", "llama"),
        ("pretrain-gpt", "llama/checkpoints/run", "llama/checkpoints"),
        ("chosen", "runs/llama", "chosen"),
    ],
)
def test_a_run_without_a_name_is_shown_under_its_folder(tmp_path, job, folder, name):
    (run_dir := tmp_path / folder).mkdir(parents=True)
    write(run_dir, [START | {"job": job}, *BEGUN[1:], finish("completed")], steps(104.0))
    write_settings(run_dir / "config.yaml", "script: {path: /code/pretrain_gpt.py}")
    assert CliRunner().invoke(app, ["status", str(run_dir)]).output.startswith(f"{name}: completed")
    found = json.loads(CliRunner().invoke(app, ["status", str(run_dir), "--json"]).output)
    assert (found["job"], found["name"]) == (job, name)
    assert f"<title>{name}: completed" in report(run_dir)
