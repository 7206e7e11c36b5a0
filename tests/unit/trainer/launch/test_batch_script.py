"""The batch script's handling of srun. tests/e2e/slurm runs the script under a real Slurm."""

import os
import subprocess
from pathlib import Path

import pytest
from builders import DEMO

from everstep.elastic.allocation import slurm
from everstep.trainer.launch.allocation.batch_script import batch_script, planned

STAND_INS = {
    "srun": 'echo "$SLURM_PTY_PORT $SLURM_OOM_KILL_STEP" > srun-had; eval "$SRUN"',
    "squeue": 'echo "$STATE"',
    "scontrol": 'echo "$1$SLURM_PTY_PORT"',
}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Runs the script with an srun that runs shell code. Returns its exit code and whether the job
    was requeued."""
    config = planned(DEMO, [], ["-N2"])
    monkeypatch.chdir(tmp_path)
    for name, code in STAND_INS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "run/allocations").mkdir(parents=True)

    def start(srun, state="RUNNING", options=()):
        environment = {
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "SLURM_JOB_ID": "7",
            # Slurm sets this in the batch script where the site has OOMKillStep.
            "SLURM_OOM_KILL_STEP": "1",
            "SRUN": srun,
            "STATE": state,
        }
        script = batch_script(config, ["agent"], Path("run"), options)
        ended = subprocess.run(["bash", "-c", script], env=environment, capture_output=True)
        assert ended.stdout in (b"", b"requeue\n")
        return ended.returncode, bool(ended.stdout)

    return start


def test_srun_is_kept_from_killing_the_step(start):
    assert start("exit 0") == (0, False)
    assert Path("srun-had").read_text() == "0 0\n"
    start("exit 0", options=["--oom-kill-step=1"])
    assert Path("srun-had").read_text() == "0 1\n"


def test_a_dead_srun_is_requeued_three_times_from_each_checkpoint(start):
    three_times = [(137, True)] * 3 + [(137, False)]
    assert [start("kill -9 $$") for _ in range(4)] == three_times
    entry = '{"at":1.5,"event":"checkpoint","step":40,"generation":1,"tier":"shared"}\n'
    Path("run/journal.jsonl").write_text(entry)
    assert [start("exit 137") for _ in range(4)] == three_times


@pytest.mark.parametrize(
    ("srun", "state", "expected"),
    [
        ("exit 143", "COMPLETING", (143, False)),
        ("exit 2", "RUNNING", (2, False)),
        ('echo 0 > "$EVERSTEP_END_FILE"; exit 137', "RUNNING", (0, False)),
        ('echo 3 > "$EVERSTEP_END_FILE"; exit 3', "RUNNING", (3, False)),
        ('echo 18 again > "$EVERSTEP_END_FILE"; exit 18', "RUNNING", (18, True)),
        ("rm -r run; touch run; exit 137", "RUNNING", (137, False)),
    ],
    ids=["cancelled", "refused", "completed", "halted", "saved", "requeues cannot be counted"],
)
def test_other_ends(start, srun, state, expected):
    assert start(srun, state) == expected


def test_start_that_gave_up_on_its_storage_is_requeued_without_an_end_file(start):
    assert start("rm -r run; touch run; exit 75") == (75, True)
    assert start("exit 5") == (5, False)


def test_each_change_is_tried_despite_the_requeues_signal_and_refusals(start):
    Path("scontrol").write_text('#!/bin/sh\nkill $PPID $$; echo "$@" >> asked; [ $1 = requeue ]\n')
    code, _ = start(r'printf "18 again\nExcNodeList=n1 StartTime=now+10\n" > "$EVERSTEP_END_FILE"')
    assert code == 18
    assert Path("asked").read_text().splitlines() == [
        "requeue 7",
        "update JobId=7 ExcNodeList=n1",
        "update JobId=7 StartTime=now+10",
    ]


def test_a_script_of_the_users_own_is_warned_of_oom_kill_step(monkeypatch):
    monkeypatch.setattr(slurm, "ask", lambda *_: None)
    step = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0"}
    assert not [*slurm.missing_options(step | {"SLURM_OOM_KILL_STEP": "0"})]
    (warning,) = slurm.missing_options(step | {"SLURM_OOM_KILL_STEP": "1"})
    assert "--oom-kill-step=0" in warning


def test_a_container_without_slurms_commands_is_warned(tmp_path, monkeypatch):
    (tmp_path / "sinfo").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    (warning,) = slurm.missing_commands()
    assert "lacks Slurm's scontrol, scancel, squeue." in warning
