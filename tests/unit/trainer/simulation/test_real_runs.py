"""Costs from real runs, and their failures played again in the simulator.

chaos_run has the files of a job that `benchmarks.lib.replay.record` ran.
"""

import json
import shutil
from pathlib import Path
from statistics import fmean, median

import pytest

from benchmarks.lib.replay import record, replay
from everstep.trainer.operations.simulation_costs import calibrate
from everstep.trainer.selftest.commands import read_lines

RECORDED = Path(__file__).with_name("chaos_run")
RELEASED = Path(__file__).parents[3] / "released"


def test_replay_of_a_recorded_run_has_its_degrees_and_its_goodput():
    real, simulated = replay(RECORDED)
    assert len(real.degrees) == 9
    assert simulated.degrees == real.degrees
    assert simulated.goodput == pytest.approx(real.goodput, rel=0.05)


@pytest.mark.chaos
def test_replay_of_a_new_run_has_its_degrees(tmp_path):
    """Its goodput depends on the machine's load, so `benchmarks.simulate` compares that."""
    record(tmp_path / "run")
    real, simulated = replay(tmp_path / "run")
    assert len(real.degrees) >= 7
    assert simulated.degrees == real.degrees


def test_costs_are_what_the_journal_says_without_the_time_breakdown():
    journal, steps = read_lines(RECORDED / "journal.jsonl"), read_lines(RECORDED / "steps.jsonl")
    costs = calibrate(RECORDED)
    whole = [line["seconds"] for line in steps if line["degrees"] == [[2], [2]]]
    assert costs["step"] == pytest.approx(median(whole), rel=0.02)
    assert costs["restart"] + costs["step"] == pytest.approx(steps[0]["at"] - journal[0]["at"])
    faults = {each["fault"]: each for each in reversed(journal) if each["event"] == "failure"}
    delays = [each["detected_at"] - each["fault_at"] for each in faults.values()]
    assert costs["detect"] == pytest.approx(fmean(delays), rel=0.05)
    rebuilt, resumed = (
        [each["done_at"] for each in journal if each.get("phase") == phase][1:]
        for phase in ("rebuild", "resume")
    )
    assert costs["reshard"] == pytest.approx(fmean(resumed) - fmean(rebuilt), rel=0.05)
    assert "rank_restart" not in costs


def changed(tmp_path, change):
    shutil.copy(RECORDED / "steps.jsonl", tmp_path)
    entries = map(change, read_lines(RECORDED / "journal.jsonl"))
    (tmp_path / "journal.jsonl").write_text("".join(f"{json.dumps(e)}\n" for e in entries))
    return tmp_path


def test_failures_that_nobody_injected_do_not_make_detection_free(tmp_path):
    costs = calibrate(changed(tmp_path, lambda entry: entry | {"fault_at": None}))
    assert "detect" not in costs
    assert costs["nccl"] > 0


def test_recoveries_on_megatrons_loop_are_restarts_of_ranks(tmp_path):
    costs = calibrate(changed(tmp_path, lambda entry: entry | {"snapshot_copies": 2}))
    own = calibrate(RECORDED)
    assert costs.keys() == {"step", "detect", "rank_restart", "restart", "save"}
    assert costs["rank_restart"] == pytest.approx(own["nccl"] + own["reshard"] + own["warm_up"])


def test_run_of_a_released_version_gives_costs():
    assert calibrate(RELEASED / "3005860/runs/heads")["nccl"] > 0


def test_run_without_a_failure_is_refused():
    with pytest.raises(ValueError, match=r"recovered from no failure.*everstep chaos"):
        calibrate(RELEASED / "3005860/runs/counting")


def test_folder_without_a_run_is_refused(tmp_path):
    with pytest.raises(ValueError, match="is not a run directory"):
        calibrate(tmp_path)
