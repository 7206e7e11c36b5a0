"""Whole jobs whose groups have the rules of NCCL's (`tests.gloo.strict_nccl`).

``make test`` runs these; ``make chaos`` runs most of this folder that way, with EVERSTEP_STRICT=1.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.chaos.checks import check_like_calm
from tests.chaos.launcher import Run, pause, run_job
from tests.chaos.test_kills import PHASES, kills

STAGES = ("parallel.tensor=2", "parallel.pipeline=2", "parallel.sequence_parallel=true")


@pytest.fixture
def _strict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EVERSTEP_STRICT", "1")


def test_a_kill_in_each_phase_changes_nothing(
    tmp_path: Path, calm_run: Callable[[str], Run], _strict: None
) -> None:
    places = list(zip(((1, 2), (0, 0), (1, 0), (0, 3), (1, 1)), PHASES, strict=True))
    run = run_job(tmp_path / "killed", kills(places))
    check_like_calm(run, calm_run("float64"), tolerance=1e-9, failures=len(places))


@pytest.mark.chaos
def test_stages_lose_a_worker_and_get_it_back(
    tmp_path: Path, calm_run: Callable[[str], Run], _strict: None
) -> None:
    run = run_job(tmp_path / "killed", kills([((1, 1), "backward")]), STAGES)
    check_like_calm(run, calm_run("float64"), tolerance=1e-9, failures=1)


@pytest.mark.chaos
def test_a_worker_that_hangs_is_the_only_one_to_be_killed(
    tmp_path: Path, calm_run: Callable[[str], Run], _strict: None
) -> None:
    hang = pause(12, 1000.0) | {"phase": "forward"}
    run = run_job(tmp_path / "hung", [hang], ["health.progress_floor_seconds=3"])
    check_like_calm(run, calm_run("float64"), tolerance=1e-9, failures=1)
    assert [failure["device"] for failure in run.summary["failures"]] == ["node0/0"]
