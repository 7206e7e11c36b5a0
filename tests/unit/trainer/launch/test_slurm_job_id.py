"""Slurm's commands name just this job, in the code and in both batch scripts."""

import math
import re
import subprocess
from pathlib import Path

import pytest

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.slurm_job import END_FILE, SlurmJob
from everstep.elastic.store.job_clock import HostClocks
from everstep.trainer.launch.allocation.batch_script import SCRIPT

MANUAL = (Path(__file__).parents[4] / "deploy/slurm/job.sh").read_text()
SCRIPTS = {"written": SCRIPT.replace("{{", "{").replace("}}", "}"), "manual": MANUAL}
ARRAY = {"SLURM_ARRAY_JOB_ID": "40", "SLURM_ARRAY_TASK_ID": "3"}


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        pytest.param({"SLURM_JOB_ID": "40"}, "40", id="plain job"),
        pytest.param({"SLURM_JOB_ID": "40", **ARRAY}, "40_3", id="last task"),
        pytest.param({"SLURM_JOB_ID": "52", **ARRAY}, "52", id="other task, or a task's own job"),
    ],
)
def test_scripts_and_code_name_the_job_alike(script, environment, expected):
    lines = re.search(r"^job=.*\n.*", SCRIPTS[script], re.M)[0]
    command = "bash", "-uc", f'{lines}\nprintf %s "$job"'
    assert subprocess.check_output(command, env=environment, text=True) == expected
    assert slurm.job_id(environment) == expected


@pytest.mark.parametrize("script", SCRIPTS)
def test_no_script_passes_the_bare_number_to_slurm(script):
    assert not re.findall(r"(?:squeue|scontrol|scancel).*\$\{?SLURM_JOB_ID", SCRIPTS[script])


def test_last_task_of_an_array_never_names_its_siblings(monkeypatch, tmp_path):
    words = []

    def ask(*command, **_):
        words.extend(command)
        return f"JobId=40 JobState=RUNNING BatchHost=n0 {slurm.SINGLE_NODE}"

    monkeypatch.setattr(slurm, "ask", ask)
    monkeypatch.setattr(slurm, "_reaches_srun", lambda _: False)
    task = {"SLURM_JOB_ID": "40", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "2", **ARRAY}
    job = SlurmJob(task | {END_FILE: "end"}, tmp_path, HostClocks(""))

    assert "lacks #SBATCH --no-kill" in " ".join(job.warnings())
    assert job.can_requeue and job.singles.are_possible
    assert job.singles.submit(1, math.inf, ()) and job.requeue_now(["StartTime=now"])
    slurm.end_if_script_is_lost(task, again=False)

    assert words[-2:] == ["scancel", "40_3"] and {"40_3.0", "JobId=40_3"} <= {*words}
    assert not [word for word in words if re.fullmatch(r"(\S+=)?40(\.0)?", word)]
