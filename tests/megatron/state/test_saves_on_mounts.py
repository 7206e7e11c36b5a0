"""Checkpoints on a mount for each node: nodes that return late, and buckets."""

import os
import subprocess
import sys

import pytest

from everstep.elastic.checkpoint.megatron_tracker import folder_of, iterations, latest_iteration
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.elastic.snapshots.files import newest_on_disk
from tests.e2e.torchrun.jobs import SECONDS, Job
from tests.megatron.support.jobs import TINY, run_job
from tests.megatron.support.mounted_saves import cut_off_in_a_save
from tests.mounts.jobs import MountedJob

pytestmark = pytest.mark.chaos


@pytest.mark.parametrize("server", ["oss", "mds"], ids=["write", "open"])
def test_a_dropped_node_that_is_late_changes_no_checkpoint(tmp_path, server):
    cut_off_in_a_save(tmp_path, server)


@pytest.mark.parametrize("form", ["torch_dist", "torch"])
def test_a_damaged_repeat_falls_back_on_the_checkpoint_that_retention_has_spared(tmp_path, form):
    saved = tmp_path / "saved"
    name = "__0_0.distcp" if form == "torch_dist" else "mp_rank_00/model_optim_rng.pt"
    path = folder_of(saved, 4) / name
    path.parent.mkdir(parents=True)
    saving = "--save saved --load saved --save-interval 2 --save-retain-interval 100"
    flags = *TINY, saving, f"--train-iters 6 --ckpt-format {form}"
    with path.open("wb") as interrupted:
        job = run_job(tmp_path, *flags, "--exit-interval 4", gpus=1)
        assert not os.path.samestat(os.fstat(interrupted.fileno()), path.stat())
    assert iterations(saved) == [2, 4], job.run.output
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    job = run_job(tmp_path, *flags, gpus=1)
    assert [plan["resume_step"] for plan in job.entries("plan")] == [0, 4, 2], job.run.output
    assert (iterations(saved), iterations(saved / SKIPPED)) == ([6], [4])


def test_a_job_saves_resumes_and_rolls_back_on_a_bucket_without_hard_links(tmp_path):
    with MountedJob(tmp_path, 2, kind="nolink") as job:
        # The oracle finds the journal through this link.
        job.files.run_dir.symlink_to(tmp_path / "run")
        job.files = Job(tmp_path)
        job.files.run_dir.mkdir()
        job.options.append(f"--run-dir={job.files.run_dir}")
        job.use_megatron("--save-interval 5 --save-retain-interval 10 --global-batch-size 2")

        def everstep(command, *options):
            program = *job.hosts.as_user(0), sys.executable, "-m", "everstep"
            subprocess.run([*program, command, job.files.run_dir, *options], check=True)

        job.start()
        job.wait_for(lambda: len(job.files.entries("checkpoint")) >= 3, 3 * SECONDS)
        everstep("stop")
        assert [each.process.wait(SECONDS) for each in job.running.values()] == [0, 0]
        assert iterations(job.save)[0] == 10
        snapshot = newest_on_disk(str(job.save))
        stopped_at = snapshot.step + 1 if snapshot else latest_iteration(job.save)
        job.start()
        job.wait_for(lambda: latest_iteration(job.save) > stopped_at, 3 * SECONDS)
        assert job.files.entries("plan")[-1]["resume_step"] == stopped_at
        job.wait_for(lambda: not newest_on_disk(str(job.save)))
        everstep("rollback", "--to=10")
        job.wait_for(lambda: iterations(job.save / SKIPPED))
        job.trains()
        assert job.files.entries("plan")[-1]["resume_step"] == 10
