"""The benchmark of checkpoints: its judgement, and one small run of what it measures on ranks."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks.lib.restarts import _steps_resumed
from benchmarks.lib.samples import Budget, spread, take_turns, verdict
from benchmarks.lib.saves import PAUSES, Saved, Stall, save_thrice
from benchmarks.lib.stalls import SMALL, Job, Stalls
from benchmarks.lib.steps_during_saves import Rounds, by_round, step_beside_saves
from benchmarks.lib.ways_to_save import EVERSTEP, THREAD
from everstep.trainer.selftest.commands import RunError
from everstep.trainer.selftest.ranks import rank_server, run_forked


def test_a_figure_has_its_spread_and_its_target() -> None:
    assert spread([0.003, 0.001, 0.25], 1e3) == "3 (1 .. 250)"
    assert spread([0.25]) == "0.25"
    assert (verdict(1.0, 1.0), verdict(1.25, 1.2)) == ("met", "missed")


def test_the_slowest_rank_counts() -> None:
    fast, slow = (Saved({"first": stall}) for stall in (Stall(0.5, 0.25), Stall(0.25, 1.5)))
    assert Stalls.of("first", [[fast, slow], [fast]]) == Stalls([1500.0, 250.0], [3.0, 0.5])


def test_what_takes_long_has_fewer_runs_and_what_fails_says_why(tmp_path: Path) -> None:
    def run(name: str, folder: Path) -> str:
        folder.mkdir(parents=True)
        if name == "broken":
            raise RunError("rank 1 failed:\nTraceback\nImportError: no such module\n")
        return name

    found, missing = take_turns(("slow", "broken"), Budget(3, 1e-9), run, tmp_path)
    assert found == {"slow": ["slow"]}
    assert missing == {"broken": "rank 1 failed: ImportError: no such module"}
    assert not list(tmp_path.iterdir())


def test_first_steps_are_read_from_a_journal_that_is_being_written(tmp_path: Path) -> None:
    assert _steps_resumed(tmp_path) == []
    entries = [
        {"event": "start", "at": 1010.0, "booted_at": 1000.0},
        {"event": "resumed", "at": 1012.5},
        {"event": "restart", "at": 1020.0, "booted_at": 1000.5},
        {"event": "resumed", "at": 1023.0},
    ]
    lines = "".join(json.dumps(entry) + "\n" for entry in entries)
    (tmp_path / "journal.jsonl").write_text(lines + '{"event":"resu')
    assert _steps_resumed(tmp_path) == [12.5, 22.5]


@pytest.mark.chaos
def test_ranks_save_and_step(tmp_path: Path) -> None:
    job = Job(4, SMALL)

    def payload(name: str) -> str:
        return job.payload(tmp_path / name)

    with rank_server(tmp_path / "logs") as server:
        ours, others = (
            run_forked(server, save_thrice, job.ranks, tmp_path / f"{way} logs", payload(way), way)
            for way in (EVERSTEP, THREAD)
        )
        writing, sleeping = (
            run_forked(
                server, step_beside_saves, job.ranks, tmp_path / f"{name} logs", payload(name), *how
            )
            for name, how in (("writing", (1, 60.0, None)), ("sleeping", (2, 60.0, 0.01)))
        )
    assert all(list(rank.stalls) == list(PAUSES) for rank in (*ours, *others))
    read, written = (sum(getattr(rank, what) for rank in ours) for what in ("read", "written"))
    assert 0 < written < 1.1 * read < 1.2 * written
    _check(writing, rounds=1)
    _check(sleeping, rounds=2)
    assert all(rank.rounds[0].written > 0 for rank in writing)


def _check(ranks: list[Rounds], rounds: int) -> None:
    assert all(rank.least > 0 for rank in ranks)
    found = by_round(ranks)
    assert len(found) == rounds
    # All ranks end a save, and the steps without one, at the same step.
    assert all(len({rank.steps for rank in each}) == 1 for each in found)
