"""An external data loader continues where it was, whatever it has read ahead."""

import io
import os
import subprocess
import sys
import tarfile

import pytest

from tests.add_ons import add_on, how_to_install
from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support import PROGRAMS
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.numbered import samples

pytestmark = pytest.mark.chaos

OPTIONS = {"script": PROGRAMS / "pretrain_external.py", "transformer_engine": True}
PACKAGES = add_on("loaders")
needs_packages = pytest.mark.skipif(not PACKAGES.exists(), reason=how_to_install("loaders"))


def ask_often():
    """A patch: the state is taken in the third step and the fifth, between their microbatches."""
    from everstep.trainer.features.snapshots.training_state import external_loaders

    external_loaders.READS_PER_STATE = 5


def check_two_kills(stock, folder, *flags):
    flags = SMALL, "--train-iters 8 --eval-iters 0", *flags
    faults = [kill(4, "backward", 1, heal_at_step=0), kill(6, "forward", 0, heal_at_step=0)]
    job = run_job(folder, *flags, faults=faults, patches=[ask_often], **OPTIONS)
    reference = stock(*flags, ranks=2, **OPTIONS)
    check_same_bits(job, reference)
    assert [plan["snapshot"] is not None for plan in job.entries("plan")] == [False, True, True]
    assert samples(job) == samples(reference)
    assert "data loader" not in job.run.output


def test_loaders_for_training_and_validation_continue_though_each_step_is_rerun(stock, tmp_path):
    check_two_kills(
        stock, tmp_path, "--loader own --rerun-mode report_stats --eval-iters 1 --eval-interval 2"
    )


@needs_packages
def test_the_loader_of_torchdata_continues_into_its_next_epoch(stock, tmp_path):
    check_two_kills(stock, tmp_path, f"--loader torchdata --packages {PACKAGES} --num-workers 2")


@pytest.fixture(scope="module")
def shards(tmp_path_factory):
    """A data set of Energon, in which each sample is the text of a number."""
    folder = tmp_path_factory.mktemp("shards")
    for shard in range(4):
        with tarfile.open(folder / f"shard-{shard}.tar", "w") as archive:
            for number in range(100 * shard, 100 * shard + 40):
                entry = tarfile.TarInfo(f"{number}.txt")
                entry.size = len(text := str(number).encode())
                archive.addfile(entry, io.BytesIO(text))
    command = [sys.executable, "-m", "megatron.energon.cli.main", "prepare", folder]
    command += ["--non-interactive", "--split-ratio", "1,0,0", "--num-workers", "1"]
    command += ["--sample-type", "TextSample", "--field-map", '{"text": "txt"}']
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(PACKAGES)}, check=True)
    return folder


@needs_packages
@pytest.mark.parametrize("workers", [0, 2])
def test_the_loader_of_energon_continues(stock, tmp_path, shards, workers):
    flags = f"--loader energon --packages {PACKAGES} --shards {shards} --num-workers {workers}"
    check_two_kills(stock, tmp_path, flags)


def test_a_loader_without_a_state_gets_a_warning_at_the_start(tmp_path):
    job = run_job(
        tmp_path, SMALL, "--loader stateless --train-iters 3 --eval-iters 0", gpus=1, **OPTIONS
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert job.run.output.count("The external data loader has no state") == 1


def test_a_loader_that_only_a_checkpoint_restores_gets_no_snapshots(tmp_path):
    flags = "--loader only_saved --train-iters 3 --eval-iters 0 --save saved --save-interval 9"
    job = run_job(tmp_path, SMALL, flags, gpus=1, **OPTIONS)
    assert job.run.summary["outcome"] == "completed", job.run.output
    (entry,) = job.entries("no_snapshots")
    assert "restore_state" in entry["reason"]
    assert not job.entries("snapshot_cost")
