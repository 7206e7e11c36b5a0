"""The examples that run on CPUs do what their READMEs say."""

import json

import pytest

from tests.chat import lines_of
from tests.examples import run_example

pytestmark = pytest.mark.chaos


def test_a_mixture_of_experts_finishes_on_three_workers(tmp_path):
    run_example("job_file", tmp_path)
    summary = json.loads((tmp_path / "runs/moe/summary.json").read_text())
    assert (summary["committed_steps"], summary["lost_steps"]) == (12, 0)
    assert len(summary["failures"]) == 1
    first, *_, last = lines_of(tmp_path / "runs/moe/steps.jsonl")
    assert [sum(map(sum, step["degrees"])) for step in (first, last)] == [4, 3]
    assert last["tokens"] == first["tokens"] and last["loss"] < first["loss"]


def test_a_custom_model_passes_its_check_and_learns(tmp_path):
    assert "TP3 equals TP1" in run_example("custom_model", tmp_path)
    first, *_, last = lines_of(tmp_path / "runs/custom-model/steps.jsonl")
    assert last["step"] == 9 and last["loss"] < first["loss"]


def test_a_custom_training_script_learns_and_reports_its_metric(tmp_path):
    run_example("custom_training", tmp_path)
    first, *_, last = lines_of(tmp_path / "runs/counting/steps.jsonl")
    assert last["loss"] < first["loss"] and "loss of odd numbers" in last["metrics"]
