"""After `everstep rollback`, a job ends on the bits of stock Megatron with the printed flags."""

import shlex
import shutil
from functools import partial

import pytest
from typer.testing import CliRunner

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from everstep.trainer.cli.main import app
from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.oracle import run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support.bridge_jobs import STOCK, run_recipe
from tests.megatron.support.jobs import run_job
from tests.megatron.support.rollbacks import (
    FLAGS,
    SAVES,
    roll_back_while_running,
    rollback,
    wait_for_request,
)
from tests.megatron.support.updates import ENGINE, run_with


def test_a_running_job_rolls_back_and_skips(tmp_path):
    job, flags = roll_back_while_running(tmp_path, gpus=1)
    stock = run_stock(tmp_path / "stock", *FLAGS, flags, **ENGINE)
    assert [*stock.steps] == [1, 2, 3, 6, 7, 8, 9, 10]
    assert not bit_differences(job.ranks, stock, from_step=3)


@pytest.mark.chaos
def test_a_stopped_job_rolls_back_for_every_kind_of_resume(tmp_path):
    roll_back_while_running(tmp_path, gpus=2)
    flags = rollback(tmp_path, "--to 6 --skip 7")
    assert latest_iteration(tmp_path / "saved") == 6
    stock = run_stock(tmp_path / "stock", *FLAGS, flags, ranks=2, **ENGINE)
    assert [*stock.steps] == [1, 2, 3, 6, 8, 9, 10]
    loads = f"--load {tmp_path}/saved"
    by_torchrun = run_stock(tmp_path / "torchrun", *FLAGS, flags, loads, ranks=2, **ENGINE)
    assert not bit_differences(by_torchrun, stock, from_step=7)

    shutil.copytree(tmp_path / "saved", tmp_path / "new/saved")
    for folder in tmp_path, tmp_path / "new":
        job = run_job(folder, *FLAGS, SAVES, **ENGINE)
        assert job.run.summary["outcome"] == "completed", job.run.output
        assert not bit_differences(job.ranks, stock, from_step=7)
        assert flags in job.run.output


@pytest.mark.chaos
def test_only_a_stopped_job_returns_to_its_initial_weights(tmp_path):
    def user():
        until((tmp_path / "waiting").exists)
        return CliRunner().invoke(app, ["rollback", str(tmp_path / "run"), "--to", "0"])

    (tmp_path / "go").touch()
    patches = [partial(wait_for_request, 6)]
    job, refused = run_with(user, tmp_path, *FLAGS, SAVES, gpus=1, patches=patches)
    assert refused.exit_code == 2 and "stop the job and repeat" in refused.output
    assert len(job.run.steps) == 10
    flags = rollback(tmp_path, "--to 0 --skip 1")
    job = run_job(tmp_path, *FLAGS, SAVES, gpus=1, **ENGINE)
    assert not bit_differences(job.ranks, run_stock(tmp_path / "stock", *FLAGS, flags, **ENGINE))


@pytest.mark.chaos
def test_stock_bridge_resumes_a_recipe_that_was_rolled_back(stock, tmp_path):
    run_recipe(tmp_path, gpus=1)
    flags = shlex.split(rollback(tmp_path, "--to 3 --skip 5"))
    resumed = run_stock(tmp_path, *flags, **STOCK)
    assert [*resumed.steps] == [4, 6]
    assert not bit_differences(resumed, stock(*flags, **STOCK), from_step=4)
