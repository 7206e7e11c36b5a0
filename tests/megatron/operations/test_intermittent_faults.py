"""With no policy, the NaNs and overflows of a GPU that fails now and then reach no weight."""

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import guests
from tests.megatron.support.flags import TP2
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job
from tests.megatron.support.reruns import anomalies

FLAGS = *TINY, "--lr 1e-3"
NO_RERUNS, NO_CHECK = "--rerun-mode disabled", "--no-check-for-nan-in-loss-and-grad"
SHORT_WARM_UP = ["spike.window=8"]
"""Spikes are detected from step 9 on."""


def nans(step, *place, **args):
    return kill(step, "forward", *place, kind="nan_loss", args=args)


def huge_gradients(step, *place, factor=1e30):
    """By default, their norm overflows."""
    args = {"factor": factor, "gradients_only": True}
    return kill(step, "forward", *place, kind="spike", args=args)


def check_removed(job, device):
    removed = [(each["device"], each["kind"]) for each in job.entries("failure")]
    assert removed == [(device, "sdc")], job.run.output


def test_in_a_job_that_never_waits_the_first_nan_is_rerun_and_later_errors_are_replayed(
    stock, tmp_path
):
    flags = *FLAGS, NO_RERUNS, NO_CHECK, "--train-iters 15"
    faults = [nans(2, 1), nans(6, 1), huge_gradients(13, 1)]
    job = run_job(tmp_path, *flags, faults=faults, transformer_engine=True)

    assert anomalies(job) == [
        (2, "undecided", "redo", None),
        (2, "transient", "continue", None),
        (6, "transient", "redo", "node0/1"),
        (13, "transient", "redo", "node0/1"),
    ], job.run.output
    assert len(job.processes) == 2 and not job.entries("failure")
    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=True))


@pytest.mark.chaos
@pytest.mark.parametrize(("checks", "has_engine"), [("", True), (NO_CHECK, False)])
def test_a_job_that_waits_to_check_or_to_clip_replays_its_first_errors(
    stock, tmp_path, checks, has_engine
):
    flags = *FLAGS, NO_RERUNS, checks
    faults = [huge_gradients(2, 0), nans(4, 1)]
    job = run_job(tmp_path, *flags, faults=faults, transformer_engine=has_engine)

    assert anomalies(job) == [
        (2, "transient", "redo", "node0/0"),
        (4, "transient", "redo", "node0/1"),
    ], job.run.output
    assert len(job.processes) == 1
    check_same_bits(job, stock(*flags, ranks=2, transformer_engine=has_engine))


@pytest.mark.chaos
def test_the_manuals_rehearsal_leads_to_proofs_and_removes_that_gpu(tmp_path):
    flips = {"at_step": 3, "kind": "bitflip", "target": {"replica": 1, "slot": 0}}
    faults = [flips | {"args": {"probability": 1}}]
    flags = SMALL, TUNED, "--num-layers 1 --global-batch-size 4 --eval-iters 0 --train-iters 60"
    job = run_job(tmp_path, *flags, gpus=3, spares=1, faults=faults, transformer_engine=True)

    check_removed(job, "node0/1")
    assert {each["device"] for each in job.entries("proof")} == {"node0/1"}
    assert job.run.summary["outcome"] == "completed", job.run.output


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("layout", "place"),
    [
        pytest.param("--tensor-model-parallel-size 2", (0, 1), id="TP2"),
        pytest.param(
            f"--pipeline-model-parallel-size 2 --num-layers 2 {NO_RERUNS}",
            (0, 0, 1),
            id="PP2 without Megatron's reruns",
        ),
    ],
)
def test_one_spare_replaces_a_gpu_whose_nans_reach_its_replica(stock, tmp_path, layout, place):
    flags = *FLAGS, layout, "--train-iters 12"
    faults = [nans(2, *place, probability=0.4, gradients_only=True)]
    job = run_job(tmp_path, *flags, gpus=3, spares=1, faults=faults)

    check_removed(job, "node0/1")
    check_same_bits(job, stock(*flags, ranks=2))


@pytest.mark.chaos
def test_without_a_spare_or_megatrons_check_the_replica_with_the_nans_is_dropped(tmp_path):
    faults = [nans(2, 0, persistent=True)]
    job = run_job(tmp_path, *FLAGS, NO_CHECK, "--train-iters 6", faults=faults)

    check_removed(job, "node0/0")
    assert [line["step"] for line in job.run.steps if line["grad_norm"]] == [*range(6)]


@pytest.mark.chaos
def test_with_a_guest_a_nan_is_rerun_and_a_spike_is_only_reported(tmp_path):
    flags = f"{guests.FLAGS} {TP2} {NO_RERUNS} --global-batch-size 4 --train-iters 13 --lr 1e-3"
    faults = [kill(1, "forward", replica=1), nans(5, 0), huge_gradients(11, 1, 1, factor=1e12)]
    job = guests.run_with_guests(tmp_path, flags, gpus=4, faults=faults, settings=SHORT_WARM_UP)

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert anomalies(job) == [
        (5, "undecided", "redo", None),
        (5, "transient", "continue", None),
        (11, "undecided", "continue", None),
    ], job.run.output
    assert guests.degrees(job)[-1] == [2, 1]
