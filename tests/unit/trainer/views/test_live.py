"""The view of a running job: what it says, at any width, and that its reader holds nobody up."""

from __future__ import annotations

import io
import os
import threading

import pytest
from journals import entry_of
from rich.console import Console

from everstep.elastic.config.cluster import ParallelConfig
from everstep.trainer.views.event_text import describe
from everstep.trainer.views.live import WAITING_LINES, _Panel, view

PARALLEL = ParallelConfig(tensor=4, replicas=2)
MEMBERS = [f"node{node}/{index}#1" for node in range(2) for index in range(4)]
SLOTS = {f"replica {r} slot {s}": MEMBERS[4 * r + s] for r in range(2) for s in range(4)}
LONG = "replica 1 slot 2 is vacant, replica 1 goes to TP3, and so many more words that no line has"


def plan(slots: dict[str, str | None], action: str = "START") -> dict[str, object]:
    return {"generation": 1, "action": action, "reason": LONG, "slots": slots}


def shown(panel: _Panel, columns: int) -> list[str]:
    console = Console(file=io.StringIO(), width=columns, force_terminal=True, color_system=None)
    with console.capture() as capture:
        console.print(panel)
    return capture.get().splitlines()


def test_the_panel_counts_the_workers_that_are_ready() -> None:
    panel = _Panel("job", PARALLEL, 60)
    panel.listen(entry_of("start", {"workers": 8}))
    panel.listen(entry_of("workers_ready", {"node": 0, "ready": MEMBERS[:2]}))
    panel.listen(entry_of("workers_ready", {"node": 1, "ready": MEMBERS[4:5]}))
    panel.listen(entry_of("workers_ready", {"node": 0, "ready": MEMBERS[:3]}))
    assert "4 of 8 workers ready" in "\n".join(shown(panel, 100))


def test_the_panel_shows_the_newest_checkpoint_and_only_failures_have_lines() -> None:
    panel = _Panel("job", PARALLEL, 60)
    assert "checkpoint" not in "\n".join(shown(panel, 100))
    step_metrics = {"bytes": 7, "seconds": 0.5}
    saved = {"step": 39, "generation": 1, "tier": "shared", **step_metrics}
    panel.listen(entry_of("checkpoint", saved))
    assert "checkpoint\N{NO-BREAK SPACE}iteration 40" in "\n".join(shown(panel, 100))
    panel.listen(entry_of("checkpoint", {**saved, "step": 41}))
    panel.listen(
        entry_of("checkpoint_alarm", {"tier": "shared", "failures": 3, "reason": "disk full"})
    )
    text = "\n".join(shown(panel, 100))
    assert "checkpoint\N{NO-BREAK SPACE}iteration 42" in text
    assert "3 saves in a row failed" in text and describe(entry_of("checkpoint", saved)) is None


@pytest.mark.parametrize("columns", [20, 40, 60, 80, 120])
@pytest.mark.parametrize("parallel", [PARALLEL, ParallelConfig(tensor=16, pipeline=8, replicas=64)])
def test_the_panel_fits_the_terminal(columns: int, parallel: ParallelConfig) -> None:
    panel = _Panel("job", parallel, 100_000)
    panel.listen(entry_of("plan", plan(dict(SLOTS))))
    panel.listen(entry_of("step", {"step": 99_998, "loss": 3.25}))
    panel.listen(
        entry_of("failure", {"member": MEMBERS[6], "device": "x", "evidence": LONG, "at_step": 3})
    )
    lines = shown(panel, columns)
    assert {len(line) for line in lines} == {columns}
    assert columns < 60 or len(lines) <= 24
    # Nothing of a figure is cut off, or separated from its name.
    assert any("iteration\N{NO-BREAK SPACE}99999/100000" in line for line in lines) or columns < 40


def test_the_vacant_slot_is_seen_at_any_width() -> None:
    panel = _Panel("job", PARALLEL, 60)
    panel.listen(entry_of("plan", plan({**SLOTS, "replica 1 slot 2": None})))
    assert any("replica 1  ■■□■  stopped" in line for line in shown(panel, 40))
    assert any("■ 0  ■ 1  □ 2  ■ 3  stopped" in line for line in shown(panel, 60))


@pytest.mark.parametrize("loss", [None, float("nan")])
def test_a_loss_that_is_not_finite_is_shown(loss: float | None) -> None:
    panel = _Panel("job", PARALLEL, 20)
    panel.listen(entry_of("step", {"step": 10, "loss": loss, "seconds": 1.0}))
    assert "loss\N{NO-BREAK SPACE}not finite" in "\n".join(shown(panel, 80))


def test_how_the_job_ended_is_left_to_the_last_line() -> None:
    assert describe(entry_of("halt", {"reason": "x"})) is None
    assert describe(entry_of("finish", {"outcome": "halted", "reason": "x"})) is None


def test_a_reader_that_does_not_read_holds_nobody_up() -> None:
    reading, writing = os.pipe()
    done = threading.Event()

    def train() -> None:
        with os.fdopen(writing, "w") as pipe, view(Console(file=pipe), "job", PARALLEL, 20) as tell:
            for _ in range(WAITING_LINES + 10_000):
                tell(entry_of("running", {"generation": 1}))
            done.set()

    training = threading.Thread(target=train, daemon=True)
    training.start()
    in_time = done.wait(60)
    with os.fdopen(reading) as pipe:
        last = pipe.readlines()[-1]
    training.join()
    assert in_time
    assert "lines were dropped" in last


def test_eighty_columns_have_speed_time_left_validation_and_failure() -> None:
    panel = _Panel("job", PARALLEL, 60)
    panel.listen(entry_of("plan", plan(dict(SLOTS))))
    panel.listen(
        entry_of(
            "failure",
            {"member": MEMBERS[6], "device": "x", "evidence": "hot", "at_step": 3, "generation": 1},
        )
    )
    line = {"loss": 2.0, "seconds": 0.5, "tokens": 1000}
    for step in range(10):
        panel.listen(
            entry_of("step", {"step": step, "valid_loss": 2.5 if step == 4 else None, **line})
        )
        panel.listen(entry_of("running", {"generation": 1}))
    text = "\n".join(shown(panel, 80)).replace("\N{NO-BREAK SPACE}", " ")
    assert "iteration 10/60   loss 2.0000   tokens/s 2,000   time left 25 s" in text
    assert "validation loss 2.5000 (iteration 4)" in text
    assert "last incident  1970-01-01 00:00:00 UTC, iteration 4: x failed: hot" in text


@pytest.mark.parametrize("has_warning", [False, True])
def test_a_plan_with_a_warning_is_printed_above_the_panel(has_warning: bool) -> None:
    output = io.StringIO()
    console = Console(file=output, force_terminal=True, color_system=None, _environ={})
    with view(console, "job", PARALLEL, 20) as tell:
        tell(entry_of("plan", plan(SLOTS) | {"has_warning": has_warning}))
    assert (f"Plan: {LONG}." in output.getvalue()) == has_warning
