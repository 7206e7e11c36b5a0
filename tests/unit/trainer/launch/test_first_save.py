"""A run keeps its first --save only if the script itself keeps changing the name."""

from datetime import UTC, datetime

import pytest

from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.first_save import with_first_save
from everstep.trainer.script import save_names
from tests.unit.trainer.launch.launch_clock import clock

__all__ = ["clock"]

CASES = {
    "a date": ("/ck/0101", "/ck/0102", "/ck/0102", False, True),
    "a time, with more iterations": ("/ck/1200", "/ck/1300", "/ck/1301", True, True),
    "a date in full": ("/ck/gpt3-2026-12-31", *["/ck/gpt3-2027-01-02"] * 2, False, True),
    "a month's name": ("/ck/Dec31_23-59", *["/ck/Jan02_13-00"] * 2, False, True),
    "a date and a counter": ("/ck/v0-261231", "/ck/v9-270102", "/ck/v10-270102", False, True),
    "a random name": ("/ck/run_x7", "/ck/run_a_b", "/ck/run_qq", False, True),
    "a date of the data": ("/ck/2024-03-01", *["/ck/2024-06-01"] * 2, False, False),
    "a sweep": ("/ck/dropout-0.0", *["/ck/dropout-0.3"] * 2, False, False),
    "a seed that equals the time": ("/ck/1259", "/ck/1300", "/ck/1300", False, False),
    "a dated sweep": ("/ck/0101-seed1", *["/ck/0102-seed2"] * 2, False, False),
    "seconds": ("/ck/1/0101-090000", "/ck/1/0102-125958", "/ck/1/0102-130009", True, True),
    "a timed sweep": ("/ck/1/0101-090000", "/ck/2/0102-125958", "/ck/2/0102-130009", False, False),
    "a sweep between IDs": ("/ck/a/seed1/a", "/ck/b/seed2/b", "/ck/c/seed2/c", False, False),
    "two IDs": ("/ck/a/seed1/a", "/ck/b/seed1/b", "/ck/c/seed1/c", False, True),
    "a size that equals the date": ("/ck/hidden2048", *["/ck/hidden0102"] * 2, False, False),
    "another experiment": ("/ck/a", "/ck/b", "/ck/b", False, False),
    "a numbered experiment": ("/ck/exp1", "/ck/exp2", "/ck/exp2", True, False),
    "another --save": ("/old/1200", "/ck/1300", "/ck/1301", True, False),
}


@pytest.mark.parametrize(("first", "now", "again", "is_new", "keeps"), CASES.values(), ids=CASES)
def test_a_new_experiment_does_not_get_the_old_checkpoints(first, now, again, is_new, keeps):
    def read(save):
        return {"checkpoint": {"location": save}, "megatron": {}}

    script = Script("train.py", ("--save", "/ck"), 1)
    kept = with_first_save(script, read(now), first, lambda: read(again), is_new_command=is_new)
    assert kept == (read(first) if keeps else None)


@pytest.mark.parametrize(
    "form", ["%Y%m%d__%H%M", "%Y-%m-%d--%H%M", "%Y%m%d_%I%M%p", "%Y-%m", "%Y-%-m-%-d"]
)
def test_the_usual_spellings_of_the_time_are_recognized(form):
    first, now = datetime(2026, 12, 31, 9, 30, tzinfo=UTC), save_names.wall_clock()
    assert save_names.is_renamed(f"{first:{form}}/lr1", f"{now:{form}}/lr1")
    assert not save_names.is_renamed(f"{first:{form}}/lr1", f"{now:{form}}/lr3")


@pytest.mark.parametrize(("first", "now"), [("node17", "node03"), ("998", "4711")])
def test_the_host_and_the_job_id_may_change_only_with_a_date(monkeypatch, first, now):
    monkeypatch.setattr("socket.gethostname", lambda: "node03.cluster")
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    assert save_names.is_renamed(f"Feb24_09-30-01_{first}", f"Jan02_13-00-07_{now}")
    assert not save_names.is_renamed(f"gpt_{first}", f"gpt_{now}")
