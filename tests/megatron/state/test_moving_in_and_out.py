"""A job goes from torchrun to everstep and back through Megatron's own checkpoints."""

import signal
from functools import partial

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.oracle import run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support.disturbances import signal_the_job
from tests.megatron.support.jobs import check_same_bits, kill, run_job

FLAGS = (SMALL, TUNED, "--train-iters 10")
SAVES = "--save saved --save-interval 3"


def test_a_job_moves_in_is_stopped_and_moves_out(stock, tmp_path):
    whole = stock(*FLAGS, SAVES, ranks=2, transformer_engine=True)
    job = run_job(
        tmp_path / "everstep",
        *FLAGS,
        f"--load {whole.folder}/saved --ckpt-step 3 --save saved --save-interval 100",
        "--num-workers 1",
        # The recovery must not go back to --ckpt-step.
        faults=[kill(5, "backward", heal_at_step=0)],
        patches=[partial(signal_the_job, 6, signal.SIGTERM)],
        transformer_engine=True,
    )
    assert (job.run.summary["outcome"], job.run.exit_code) == ("saved", ExitCode.SAVED)
    (written,) = job.entries("checkpoint")
    saved = written["step"] + 1
    assert not job.entries("failure")[1:], "the signal has ended a rank"
    assert not job.entries("script_error"), "the signal has ended a data loader"
    assert [line["loss"] for line in job.run.steps] == whole.losses[3:saved], job.run.output
    load = f"--load {job.folder}/saved"
    rest = run_stock(tmp_path / "torchrun", *FLAGS, load, ranks=2, transformer_engine=True)
    assert list(rest.steps) == list(range(saved + 1, 11))
    assert not bit_differences(rest, whole, from_step=saved + 1)


def test_exit_interval_ends_as_saved_and_the_same_command_resumes(stock, tmp_path):
    """The exit still happens if a rank dies in its save."""
    run = partial(run_job, tmp_path, *FLAGS, SAVES, "--exit-interval 7", transformer_engine=True)
    first = run(faults=[kill(6, "checkpoint", heal_at_step=0, args={"during": "sealed"})])
    assert (first.run.summary["outcome"], first.run.exit_code) == ("saved", ExitCode.SAVED)
    assert len(first.entries("failure")) == 1 and len(first.run.steps) == 7
    check_same_bits(run(), stock(*FLAGS, SAVES, ranks=2, transformer_engine=True))


@pytest.mark.chaos
def test_exit_duration_counts_from_the_start_of_the_job(tmp_path):
    job = run_job(
        tmp_path,
        *FLAGS,
        SAVES,
        "--exit-duration-in-mins 1",
        patches=[start_a_minute_ago],
        transformer_engine=True,
    )
    assert (job.run.summary["outcome"], len(job.run.steps)) == ("saved", 1)


def start_a_minute_ago():
    from dataclasses import replace

    from everstep.elastic.launch import local

    node_spec = local.node_spec

    def earlier(*args):
        spec = node_spec(*args)
        return replace(spec, started_at=spec.started_at - 61)

    local.node_spec = earlier
