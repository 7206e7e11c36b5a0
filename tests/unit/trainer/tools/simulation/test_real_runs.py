"""The costs that `everstep simulate --calibrate` takes from a real run."""

import json
import shutil
from pathlib import Path

import pytest
from msgspec import to_builtins

from everstep.elastic.protocol.journal.recovery import RanksKeptEntry
from everstep.trainer.tools.selftest.commands import read_lines
from everstep.trainer.tools.simulation.calibration import calibrate

RELEASED = Path(__file__).parents[4] / "released"
RECORDED = RELEASED / "1b928f8/megatron_loop/run"
"""A spare replaces a killed rank, and the job ends when it loses another."""
JOURNAL = read_lines(RECORDED / "journal.jsonl")


def with_journal(folder, entries):
    shutil.copy(RECORDED / "steps.jsonl", folder)
    (folder / "journal.jsonl").write_text("".join(f"{json.dumps(e)}\n" for e in entries))
    return folder


def test_costs_are_what_the_journal_says_without_the_time_breakdown():
    steps = read_lines(RECORDED / "steps.jsonl")
    costs = calibrate(RECORDED)
    assert costs.keys() == {"step", "detect", "rank_restart", "restart", "save"}
    assert costs["step"] == pytest.approx(min(line["seconds"] for line in steps), rel=0.2)
    assert costs["restart"] + costs["step"] == pytest.approx(steps[0]["at"] - JOURNAL[0]["at"])
    failure = next(entry for entry in JOURNAL if entry["event"] == "failure")
    assert costs["detect"] == pytest.approx(failure["detected_at"] - failure["fault_at"], abs=0.01)
    resumed_at = next(line["at"] for line in steps if line["generation"] == 2)
    pause = resumed_at - failure["detected_at"] - costs["step"]
    assert costs["rank_restart"] == pytest.approx(pause, rel=0.2)


def test_failures_that_nobody_injected_do_not_make_detection_free(tmp_path):
    costs = calibrate(with_journal(tmp_path, (entry | {"fault_at": None} for entry in JOURNAL)))
    assert "detect" not in costs
    assert costs["rank_restart"] > 0


def test_recovery_that_kept_processes_gives_the_cost_in_place(tmp_path):
    kept = RanksKeptEntry(
        at=JOURNAL[-1]["at"],
        generation=2,
        ranks=2,
        kept_ranks=1,
        warm_spares=0,
        communicators=0,
        kept_communicators=0,
        reasons=(),
        seconds={},
    )
    costs = calibrate(with_journal(tmp_path, [*JOURNAL[:-1], to_builtins(kept), JOURNAL[-1]]))
    assert "rank_restart" not in costs
    assert costs["in_place"] == pytest.approx(calibrate(RECORDED)["rank_restart"])


def test_run_of_no_megatron_job_is_refused():
    with pytest.raises(ValueError, match=r"not the run of a Megatron job.*--cost"):
        calibrate(RELEASED / "3005860/runs/heads")


def test_run_without_a_recovery_is_refused():
    with pytest.raises(ValueError, match=r"recovered from no failure.*everstep chaos"):
        calibrate(RELEASED / "1b928f8/megatron_fp8/run")


def test_folder_without_a_run_is_refused(tmp_path):
    with pytest.raises(ValueError, match="is not a run directory"):
        calibrate(tmp_path)
