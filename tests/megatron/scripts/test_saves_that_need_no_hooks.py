"""A job whose saves fail only with hooks saves without them, and then tries them once more."""

import pytest

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from tests.megatron.support.jobs import TINY, run_job
from tests.megatron.support.plain_script import SCRIPT

FLAGS = *TINY, "--train-iters 100000 --save saved --load saved --save-interval 10"
REFUSES_EXCLUSIVE_FILES = """
import errno, os, pathlib, sys

has_hooks = "everstep.trainer.rank.rank" in sys.modules
starts = pathlib.Path("plain starts of rank " + os.environ["RANK"])
if not has_hooks and os.environ["TORCHELASTIC_RUN_ID"] != "read" and __name__ == "__main__":
    with starts.open("a") as file:
        file.write("x")
count = starts.stat().st_size if starts.exists() else 0
is_broken = {lasts} or not count
if count > {lasts} and ({lasts} or has_hooks):
    sys.argv += ["--exit-interval", "10"]

def refuse(event, given):
    if event == "open" and str(given[0]).endswith(".distcp") and given[2] & os.O_EXCL and is_broken:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

sys.addaudithook(refuse)
"""


def run_on_refusing_storage(folder, *, lasts, **options):
    """The job trains until its last launch, which exits at its next checkpoint."""
    script = folder / "train.py"
    fault = REFUSES_EXCLUSIVE_FILES.format(lasts=lasts)
    script.write_text(
        SCRIPT.replace("runpy.run_path", f"{fault}\nif __name__ == '__main__':\n    runpy.run_path")
    )
    patience = ["checkpoint.timeout_seconds=15"]
    job = run_job(folder, *FLAGS, gpus=1, script=script, settings=patience, **options)
    assert job.run.exit_code == 18, job.run.output
    return job, [each["obstacles"].get("hooks") for each in job.entries("restart")]


def test_a_job_saves_without_hooks_and_takes_them_back(tmp_path):
    job, (why, again) = run_on_refusing_storage(tmp_path, lasts=False)
    assert "saving keeps failing" in why and "Operation not supported" in why and not again
    assert job.entries("plan")[-1]["resume_step"] >= 10
    assert job.entries("checkpoint")[-1]["step"] + 1 == latest_iteration(tmp_path / "saved")


@pytest.mark.chaos
def test_hooks_whose_saves_still_fail_come_back_only_once(tmp_path):
    # Stock Megatron needs Transformer Engine's Adam to resume a distributed optimizer.
    job, whys = run_on_refusing_storage(tmp_path, lasts=True, transformer_engine=True)
    assert [*map(bool, whys)] == [True, False, True]
    assert not job.entries("checkpoint") and latest_iteration(tmp_path / "saved") >= 20
