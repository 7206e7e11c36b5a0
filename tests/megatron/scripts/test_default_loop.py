"""Without --loop, a script gets Megatron's loop on GPUs, if that can run it."""

import os

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.jobs import run_job

# In CI, `make demo` checks the default.
pytestmark = pytest.mark.chaos

FLAGS = SMALL, "--train-iters 3 --hidden-dropout 0 --attention-dropout 0"


def test_a_script_runs_on_megatrons_loop(tmp_path):
    job = run_job(tmp_path, *FLAGS, gpus=1, options="", transformer_engine=True)
    assert "'s loop" not in job.run.output
    assert (job.run.summary["outcome"], job.run.summary["loop"]) == ("completed", "megatron")


def test_without_transformer_engine_it_runs_on_eversteps_loop_as_it_always_did(tmp_path):
    job = run_job(tmp_path, *FLAGS, gpus=1, options="")
    assert (
        "runs on everstep's loop, because --transformer-impl transformer_engine" in job.run.output
    )
    assert job.run.summary["outcome"] == "completed" and "loop" not in job.run.summary


def test_forgotten_switches_and_connections_are_set_and_keep_megatrons_loop(tmp_path):
    flags = "--transformer-impl local --bf16 --tensor-model-parallel-size 2"
    job = run_job(tmp_path, *FLAGS, flags, gpus=2, options="", patches=[forget_connections])
    assert (job.run.summary["outcome"], job.run.summary["loop"]) == ("completed", "megatron")
    for name in "CUDA_DEVICE_MAX_CONNECTIONS=1", "--no-masked-softmax-fusion":
        assert f"{name}: Set" in job.run.output


def forget_connections():
    os.environ.pop("CUDA_DEVICE_MAX_CONNECTIONS", None)
