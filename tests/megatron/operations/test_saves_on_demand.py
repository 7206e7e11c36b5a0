"""`everstep checkpoint save` gets a checkpoint from a job that trains on, and torchrun loads it."""

from functools import partial
from pathlib import Path

import pytest

from everstep.elastic.checkpoint.megatron_tracker import iterations
from tests.gpu.stock_megatron.oracle import run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support.guests import degrees
from tests.megatron.support.jobs import check_same_bits, kill
from tests.megatron.support.rollbacks import FLAGS
from tests.megatron.support.saves import NO_EARLY_RETRY, check_saves, fail_writes
from tests.megatron.support.saves_on_demand import save_during_iteration_4
from tests.megatron.support.updates import ENGINE


def test_torchrun_resumes_from_a_save_on_demand_with_the_jobs_losses(stock, tmp_path):
    job, command = save_during_iteration_4(tmp_path, gpus=2)
    assert (command.exit_code, command.stdout) == (0, f"{tmp_path}/saved/iter_0000005\n")
    check_saves(job, failed=[], saved=[5, 8, 10])
    check_same_bits(job, stock(*FLAGS, ranks=2, **ENGINE))
    assert [entry["command"] for entry in job.entries("user_request")] == ["checkpoint save"]

    loads = f"--load {tmp_path}/saved --ckpt-step 5"
    resumed = run_stock(tmp_path / "torchrun", *FLAGS, loads, ranks=2, **ENGINE)
    assert [*resumed.steps] == [6, 7, 8, 9, 10]
    assert not bit_differences(job.ranks, resumed, from_step=6)


@pytest.mark.chaos
def test_a_failed_save_fails_the_command_and_not_the_job(tmp_path):
    full = partial(fail_writes, (0, "iter_0000005"))
    job, command = save_during_iteration_4(
        tmp_path, gpus=1, patches=[full], settings=NO_EARLY_RETRY
    )
    assert (command.exit_code, command.stdout) == (4, "")
    assert "No space left on device" in command.stderr
    check_saves(job, failed=[5], saved=[8, 10])


@pytest.mark.chaos
@pytest.mark.parametrize(("damaged", "layout"), [("drop", [2]), ("guest", [2, 1])])
def test_a_smaller_job_serves_a_request_that_a_lost_gpu_has_interrupted(tmp_path, damaged, layout):
    job, command = save_during_iteration_4(
        tmp_path,
        "--tensor-model-parallel-size 2 --hidden-dropout 0 --attention-dropout 0",
        gpus=4,
        faults=[kill(4, "backward", replica=1)],
        settings=[f"megatron.damaged_replicas={damaged}", "megatron.network_gbps=1e12"],
    )
    assert command.exit_code == 0, command.output
    assert degrees(job) == [[2, 2], layout], job.run.output
    (served,) = job.entries("save_served")
    assert iterations(tmp_path / "saved") == sorted({served["step"] + 1, 8, 10})


@pytest.mark.chaos
def test_retention_deletes_a_save_on_demand_as_the_command_has_warned(tmp_path):
    retention = "--save-interval 3 --save-retain-interval 9"
    _, command = save_during_iteration_4(tmp_path, retention, gpus=1)
    assert "a later save may delete" in command.stderr
    assert iterations(tmp_path / "saved") == [9, 10]


def write_beside_saves():
    """A patch: the loop writes a file after each save of --save-interval 3."""
    from everstep.trainer.rank.steps import StepCoordinator

    end = StepCoordinator.step_ends

    def ending(steps, step, is_last):
        if (step + 1) % 3 == 0:
            Path(f"saved/ema_{step + 1}.pt").write_bytes(b"\0state")
        return end(steps, step, is_last)

    StepCoordinator.step_ends = ending


@pytest.mark.chaos
def test_a_script_with_files_of_its_own_answers_with_its_next_regular_save(tmp_path):
    job, command = save_during_iteration_4(
        tmp_path, "--save-interval 3", gpus=1, patches=[write_beside_saves], is_ordered=False
    )
    assert command.stdout == f"{tmp_path}/saved/iter_0000006\n", job.run.output
    check_saves(job, failed=[], saved=[3, 6, 9, 10])
