"""A batch script that was written for torchrun runs everstep on a real Slurm, without --slurm."""

from pathlib import Path

import pytest

from tests.e2e.slurm.batch_scripts import SETTINGS, has_gpus
from tests.e2e.slurm.requeues import ends, job, wait_for_steps
from tests.e2e.torchrun.jobs import until
from tests.gpu.conftest import _gpus

__all__ = ["_gpus", "has_gpus", "job"]

SCRIPT = f"""#!/bin/bash
#SBATCH --gpus-per-node=1 --time=4:00:00 --output=job.out
srun everstep megatron --nnodes $SLURM_NNODES --nproc-per-node 1 \
    --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:29500 {SETTINGS} --set slurm.sinfo_seconds=2 \
    {Path(__file__).with_name("pretrain_gated.py")} $ARGS --save-interval 100000 \
    --save checkpoints --load checkpoints
"""


@pytest.mark.chaos
@pytest.mark.parametrize(("nodes", "end"), [(1, "130:0"), (2, "0:0")])
def test_job_warns_and_saves_before_its_time_limit_and_trains_on(slurm, job, nodes, end):
    job.run_dir.symlink_to("checkpoints/run")
    number = slurm("sbatch", "--parsable", f"--nodes={nodes}", input=SCRIPT, cwd=job.folder)
    wait_for_steps(job)
    assert not job.entries("checkpoint")
    output = job.folder / "job.out"
    slurm("scontrol", "update", f"JobId={number}", "EndTime=now+45")
    until(lambda: "The time limit is near" in output.read_text(), output.read_text)
    # A busy machine may need more time for the save than so short a job has.
    slurm("scontrol", "update", f"JobId={number}", "TimeLimit=240")
    (saved,) = until(lambda: job.entries("checkpoint"), job.logs)
    until(lambda: len(job.steps()) > saved["step"] + 1, job.logs)
    tracker = job.folder / "checkpoints/latest_checkpointed_iteration.txt"
    assert int(tracker.read_text()) == saved["step"] + 1
    assert len(job.entries("plan")) == 1

    slurm("everstep", "stop", job.run_dir)
    assert ends(slurm, job, number)[1:] == (end, "0"), job.logs()
    said = output.read_text()
    assert said.count("With --slurm") == 1
    assert said.count("lacks #SBATCH --no-kill") == said.count("Pass --no-kill") == nodes - 1
