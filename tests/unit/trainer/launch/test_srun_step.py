"""A job under srun without --slurm. tests/e2e/slurm/test_own_script.py runs a real one."""

import pytest

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.time_limit import TimeLimit
from everstep.elastic.launch.requests import discard_stops, waiting
from everstep.elastic.store.job_clock import HostClocks
from everstep.trainer.launch.starting.srun_step import (
    SaveBeforeLimit,
    advice,
    exit_seconds,
    spans_job,
)

STEP = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "2"}


@pytest.mark.parametrize(
    ("flags", "ends", "expected"),
    [
        ("", {0: 3600}, [2970]),
        ("", {0: "NONE"}, []),
        ("", {0: 3600, 2965: 7200}, [6570]),
        ("", {0: 3600, 3300: 7200}, [2970, 6570]),
        ("", {0: 3600, 900: 900}, []),
        ("--exit-duration-in-mins 50", {0: 3600}, []),
        ("--exit-duration-in-mins=57", {0: 3600}, [2970]),
        ("--exit-duration-in-mins 0", {0: 3600}, [2970]),
    ],
)
def test_each_limit_gets_one_save_unless_the_script_exits_first(
    tmp_path, monkeypatch, flags, ends, expected
):
    now = 0
    monkeypatch.setattr(slurm, "ask", lambda *_: str(ends[max(at for at in ends if at <= now)]))
    limit = TimeLimit(STEP, HostClocks("", lambda: now, lambda: now))
    save = SaveBeforeLimit(limit, tmp_path, 600, exit_seconds(flags.split()), 30)
    asked_at = []
    for now in range(0, 7200, 5):
        asked_at += [now] * save.look()
    assert asked_at == expected
    assert [request.end_time - 630 for _, request in waiting(tmp_path)] == expected
    discard_stops(tmp_path)
    assert not waiting(tmp_path)


def test_only_a_step_with_all_nodes_spans_the_job():
    assert [spans_job(STEP, nodes) for nodes in (1, 2, 3)] == [False, True, False]
    assert not spans_job({"SLURM_JOB_ID": "7"}, 1)


def test_single_nodes_and_interactive_shells_get_no_needless_warnings(monkeypatch):
    monkeypatch.setattr(slurm, "ask", lambda *_: "#!/bin/bash")
    warning, line = advice(STEP)
    assert "--no-kill" in warning and "With --slurm" in line
    assert [*advice(STEP | {"SLURM_STEP_NUM_NODES": "1"})] == [line]
    assert not [*advice(STEP | {"SLURM_PTY_WIN_ROW": "24"})]
