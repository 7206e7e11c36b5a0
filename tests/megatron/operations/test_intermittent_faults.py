"""With no policy, a GPU that fails now and then is removed, and its errors reach no weight."""

import pytest

from tests.megatron.support import guests
from tests.megatron.support.flags import TP2
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job

FLAGS = *TINY, "--lr 1e-3"
NO_RERUNS, NO_CHECK = "--rerun-mode disabled", "--no-check-for-nan-in-loss-and-grad"
SHORT_WARM_UP = ["spike.window=8"]
"""Spikes are detected from step 9 on."""


def nans(step, *place, **args):
    return kill(step, "forward", *place, kind="nan_loss", args=args)


def huge_gradients(step, *place, **args):
    args |= {"factor": 1e12, "gradients_only": True}
    return kill(step, "forward", *place, kind="spike", args=args)


def check_removed(job, device):
    removed = [(each["device"], each["kind"]) for each in job.entries("failure")]
    assert removed == [(device, "sdc")], job.run.output


def diagnoses(job):
    return {each["diagnosis"] for each in job.entries("anomaly")}


def test_rare_huge_gradients_are_traced_without_megatrons_checks(stock, tmp_path):
    flags = *FLAGS, NO_RERUNS, NO_CHECK, "--train-iters 19"
    faults = [huge_gradients(10, 1, probability=0.4, seed=10229)]
    job = run_job(tmp_path, *flags, gpus=3, spares=1, faults=faults, settings=SHORT_WARM_UP)

    check_removed(job, "node0/1")
    assert diagnoses(job) == {"undecided", "transient"}, "with this seed, no error repeats"
    check_same_bits(job, stock(*flags, ranks=2))


@pytest.mark.chaos
def test_huge_gradients_between_spaced_snapshots_are_traced(stock, tmp_path):
    flags = *FLAGS, "--train-iters 60"
    faults = [huge_gradients(26, 0, probability=0.25)]
    job = run_job(tmp_path, *flags, gpus=3, spares=1, faults=faults, settings=SHORT_WARM_UP)

    check_removed(job, "node0/0")
    assert job.entries("plan")[1]["resume_step"] < job.entries("anomaly")[0]["step"]
    check_same_bits(job, stock(*flags, ranks=2))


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
    faults = [nans(2, 0, probability=0.4)]
    job = run_job(tmp_path, *FLAGS, NO_CHECK, "--train-iters 16", faults=faults)

    check_removed(job, "node0/0")
    assert [line["step"] for line in job.run.steps if line["grad_norm"]] == [*range(16)]


@pytest.mark.chaos
def test_an_error_that_never_repeats_counts_against_a_guest_only_if_it_began_there(tmp_path):
    flags = f"{guests.FLAGS} {TP2} {NO_RERUNS} --global-batch-size 4 --train-iters 13 --lr 1e-3"
    faults = [kill(1, "forward", replica=1), nans(5, 0), huge_gradients(11, 1, 1)]
    job = guests.run_with_guests(tmp_path, flags, gpus=4, faults=faults, settings=SHORT_WARM_UP)

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [(it["step"], it["diagnosis"], it["device"]) for it in job.entries("anomaly")] == [
        (5, "undecided", None),
        (5, "transient", None),
        (11, "undecided", None),
        (11, "transient", "node0/3"),
    ], job.run.output
    assert guests.degrees(job)[-1] == [2, 1]
