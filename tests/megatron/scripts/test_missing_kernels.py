"""Jobs on a machine that lacks Transformer Engine, or what Megatron asks of the environment."""

import os

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.gpu.stock_megatron.oracle import StockFailed
from tests.megatron.support.jobs import run_job

pytestmark = pytest.mark.chaos

FLAGS = SMALL, "--train-iters 3 --hidden-dropout 0 --attention-dropout 0"


def test_a_script_that_needs_transformer_engine_fails_without_it_as_under_torchrun(stock, tmp_path):
    with pytest.raises(StockFailed) as under_torchrun:
        stock(*FLAGS)

    job = run_job(tmp_path, *FLAGS, gpus=1)

    error = str(under_torchrun.value).splitlines()[-1]
    assert job.run.exit_code and error in job.run.output, job.run.output
    assert not job.run.left_over


def test_forgotten_switches_and_connections_are_set(tmp_path):
    flags = "--transformer-impl local --bf16 --tensor-model-parallel-size 2"
    job = run_job(tmp_path, *FLAGS, flags, gpus=2, patches=[forget_connections])
    assert job.run.summary["outcome"] == "completed", job.run.output
    for name in "CUDA_DEVICE_MAX_CONNECTIONS=1", "--no-masked-softmax-fusion":
        assert f"{name}: Set" in job.run.output


def forget_connections():
    os.environ.pop("CUDA_DEVICE_MAX_CONNECTIONS", None)
