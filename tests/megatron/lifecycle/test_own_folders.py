"""A script may create its --save, and a job leaves nothing in /dev/shm."""

import pytest

from tests.megatron.support.background import EVERSTEP, PACED
from tests.megatron.support.jobs import kill
from tests.support.shared_memory import isolated, warn_unless_isolated

SCRIPT = f"""
import multiprocessing, os, runpy
import megatron.training

if os.environ["RANK"] == "0" and not os.path.exists("began"):
    os.mkdir("saved")
    os.mkdir("began")
lock = multiprocessing.get_context("spawn").Lock()
runpy.run_path("{PACED}", run_name="__main__")
"""


@pytest.mark.chaos
def test_a_script_makes_its_save_and_nothing_stays_beside_it_or_in_shared_memory(job):
    warn_unless_isolated(job.folder)
    (script := job.folder / "train.py").write_text(SCRIPT)
    job.configure("--train-iters 4", script=script)
    faults = job.faults(kill(2, "backward", heal_at_step=0))

    run = job.finish(job.start("run", faults, program=(*isolated(job.folder / "shm"), *EVERSTEP)))

    assert run.exit_code == 0 and len(job.entries("plan")) == 2, run.output
    assert (job.folder / "saved/latest_checkpointed_iteration.txt").read_text() == "4"
    assert not [*job.folder.glob(".everstep-*"), *job.folder.glob("shm/*")]
