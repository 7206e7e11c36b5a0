"""Runs are compared by steps, samples and losses. A corrupted file is reported with its line."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from everstep.elastic.run_files.lines import DamagedFile
from everstep.trainer.views.compare import Comparison, compare_runs, render
from tests.run_settings import write_settings


def step_lines(count: int = 5) -> list[dict[str, Any]]:
    return [
        {
            "step": step,
            "generation": 0,
            "loss": 5.0 - step / 10,
            "sample_digest": f"{step:028x}",
            "weights_digest": f"w{step}",
        }
        for step in range(count)
    ]


def write(folder: Path, steps: list[dict[str, Any]]) -> Path:
    folder.mkdir()
    (folder / "steps.jsonl").write_text("".join(json.dumps(step) + "\n" for step in steps))
    (folder / "summary.json").write_text(json.dumps({"outcome": "completed"}))
    return folder


@pytest.fixture
def first(tmp_path: Path) -> Path:
    return write(tmp_path / "a", step_lines())


def against(first: Path, steps: list[dict[str, Any]], tolerance: float = 1e-6) -> Comparison:
    return compare_runs(first, write(first.parent / "b", steps), tolerance)


def printed(comparison: Comparison) -> str:
    console = Console(width=200)
    with console.capture() as captured:
        console.print(render(comparison))
    return captured.get()


def test_the_same_run_is_equal(first: Path) -> None:
    comparison = against(first, step_lines(), tolerance=0.0)
    assert comparison.equal
    assert (comparison.steps_a, comparison.steps_b) == (5, 5)
    assert (comparison.max_loss_difference, comparison.max_loss_step) == (0.0, 0)
    assert comparison.outcome_a == comparison.outcome_b == "completed"
    assert "The runs are equal" in printed(comparison)


def test_losses_within_the_tolerance_are_equal_and_beyond_are_not(first: Path) -> None:
    steps = step_lines()
    steps[2]["loss"] += 0.25
    steps[4]["loss"] += 0.5
    comparison = against(first, steps, tolerance=0.3)
    assert not comparison.equal
    assert comparison.max_loss_difference == pytest.approx(0.5)
    assert comparison.max_loss_step == 4
    assert comparison.first_loss_step == 4
    assert compare_runs(first, first.parent / "b", 0.6).equal
    assert compare_runs(first, first.parent / "b", 0.1).first_loss_step == 2
    assert "first above 0.3 at iteration 5" in printed(comparison)


def test_another_sample_decides(first: Path) -> None:
    steps = step_lines()
    steps[3]["sample_digest"] = "other"
    comparison = against(first, steps)
    assert not comparison.equal
    assert comparison.first_sample_step == 3
    assert "different, first at iteration 4" in printed(comparison)


def test_a_missing_step_decides(first: Path) -> None:
    comparison = against(first, step_lines(3))
    assert not comparison.equal
    assert (comparison.steps_a, comparison.steps_b) == (5, 3)
    assert comparison.first_missing_step == 3


def test_other_steps_of_the_same_count_decide(first: Path) -> None:
    comparison = against(first, step_lines(6)[1:])
    assert (comparison.steps_a, comparison.steps_b) == (5, 5)
    assert (comparison.from_step, comparison.first_missing_step) == (1, 5)
    assert not comparison.equal


@pytest.mark.parametrize("nan", [None, math.nan])
def test_a_nan_on_one_side_decides_and_on_both_does_not(first: Path, nan: float | None) -> None:
    steps = step_lines()
    steps[1]["loss"] = nan
    comparison = against(first, steps)
    assert not comparison.equal
    assert comparison.first_nan_step == 1
    assert comparison.max_loss_difference == 0.0
    assert compare_runs(first.parent / "b", first.parent / "b", 0.0).equal


def test_an_infinite_loss_on_one_side_decides(first: Path) -> None:
    steps = step_lines()
    steps[1]["loss"] = math.inf
    comparison = against(first, steps)
    assert comparison.first_loss_step == 1
    assert not comparison.equal
    assert compare_runs(first.parent / "b", first.parent / "b", 0.0).equal


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('{"step": 5', "This is not JSON (line 1, column "),
        ("[" * 100_000, "This is not JSON"),
        ("[1]", "Expected a JSON object, but found a list"),
        (json.dumps(step_lines()[2] | {"generation": 1}), "Step 2 appears twice"),
        ('{"step": true}', "The field step must be int, but it is True"),
        ('{"step": 5}', "The field loss must be int or float, but it is missing"),
        (
            '{"step": 5, "loss": 1.0, "sample_digest": null}',
            "The field sample_digest must be str or int, but it is None",
        ),
    ],
)
def test_a_damaged_line_is_named(first: Path, line: str, message: str) -> None:
    path = first / "steps.jsonl"
    path.write_text(path.read_text() + line + "\n")
    with pytest.raises(DamagedFile) as caught:
        compare_runs(first, first, 0.0)
    assert str(caught.value).startswith(f"{path}, line 6: {message}")


def test_missing_and_empty_files_are_named(first: Path, tmp_path: Path) -> None:
    with pytest.raises(DamagedFile, match=r"none.steps\.jsonl does not exist"):
        compare_runs(first, tmp_path / "none", 0.0)
    (first / "summary.json").write_text("{}")
    with pytest.raises(DamagedFile, match=r"summary\.json: The field outcome must be str"):
        compare_runs(first, first, 0.0)
    (first / "steps.jsonl").write_text("")
    with pytest.raises(DamagedFile, match="has no committed step"):
        compare_runs(first, first, 0.0)


def test_a_run_without_summary_is_compared(first: Path) -> None:
    (first / "summary.json").unlink()
    comparison = against(first, step_lines())
    assert comparison.equal
    assert (comparison.outcome_a, comparison.outcome_b) == ("no summary", "completed")


@pytest.mark.parametrize("end", ["\n", "\n \n", '{"step": 5, "genera'])
def test_what_is_no_line_behind_the_last_one_makes_no_difference(first: Path, end: str) -> None:
    path = first / "steps.jsonl"
    path.write_text(path.read_text() + end)
    assert against(first, step_lines()).equal


def test_a_last_line_without_its_line_break_counts(first: Path) -> None:
    path = first / "steps.jsonl"
    path.write_text(path.read_text().rstrip("\n"))
    assert against(first, step_lines()).equal


@pytest.mark.parametrize("tolerance", [-1.0, math.nan])
def test_an_unusable_tolerance_is_refused(first: Path, tolerance: float) -> None:
    with pytest.raises(ValueError, match="tolerance is"):
        compare_runs(first, first, tolerance)


def test_settings_that_differ_are_named_and_do_not_decide(first: Path, tmp_path: Path) -> None:
    other = write(tmp_path / "other", step_lines())
    assert "a config.yaml is missing" in printed(compare_runs(first, other, 0.0))
    for folder, tensor in (first, 2), (other, 4):
        write_settings(folder / "config.yaml", f"job: a\nparallel: {{tensor: {tensor}}}")
    found = compare_runs(first, other, 0.0)
    assert found.equal and found.settings == {"parallel.tensor": (2, 4)}
    assert "parallel.tensor: 2 and 4" in printed(found)


def in_batches(*sizes: int, gap: int = 0) -> list[dict[str, Any]]:
    """Steps whose loss and digest follow from their first sample."""
    firsts = [sum(sizes[:step]) + gap * (step > 2) for step in range(len(sizes))]
    return [
        {"step": step, "loss": 5 - first / 100, "sample_digest": f"{first} {size}"}
        | {"samples": size, "first_sample": first}
        for step, (first, size) in enumerate(zip(firsts, sizes, strict=True))
    ]


def test_steps_that_left_samples_are_compared_by_their_samples(tmp_path: Path) -> None:
    exact = write(tmp_path / "exact", in_batches(*[10] * 12))
    smaller = write(tmp_path / "smaller", in_batches(10, *[8] * 11))
    found = compare_runs(exact, smaller, 0.05)
    assert found.equal and found.first_batch_step == 1 and "by their samples" in printed(found)
    assert not compare_runs(exact, smaller, 0.01).equal
    assert against(exact, in_batches(10, *[8] * 11, gap=1), 1.0).first_sample_step == 3


def test_megatron_runs_are_compared_by_iteration(first: Path) -> None:
    write_settings(first / "config.yaml", "script: {loop: megatron}")
    steps = step_lines(4)
    steps[2] |= {"loss": 9.0, "sample_digest": "other"}
    shown = printed(against(first, steps))
    assert "only one run has iteration 5" in shown
    assert shown.count("at iteration 3") == 3
    assert "step" not in shown
