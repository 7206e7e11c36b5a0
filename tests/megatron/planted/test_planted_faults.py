"""A seed plants a lasting fault at a place that a traced job has reached. The job must not care."""

import os
import sys
from collections import Counter
from random import Random

import pytest

from benchmarks.lib import fake_nvml
from tests.megatron.planted import job, places

pytestmark = pytest.mark.skipif(not hasattr(sys, "monitoring"), reason="It needs Python 3.12.")
SEEDS_OF_CI = 2, 4
FIRST_SEED = int(os.environ.get("EVERSTEP_SEED") or 0)
SEEDS = [seed for seed in range(FIRST_SEED, FIRST_SEED + 60) if seed not in SEEDS_OF_CI]
DRAWS = 3
KINDS = {
    "a worker starts CUDA": ("CUDA error", "_start_cuda set_device"),
    "a worker names its GPU": ("segfault", "accelerator_name get_device_properties"),
    "a worker asks NVML": ("segfault", "nvmlInit"),
    "a standby takes a context": ("CUDA error", "_take_context set_device"),
    "a background thread": ("CUDA error", "elapsed_time"),
    "a save": ("segfault", "check_weights stack"),
    "an abort": ("segfault", "Communicator.abort abort"),
    "the end of a snapshot's load": ("segfault", "set_rng_state"),
}
"""A fault and the end of a place's name, for each kind of place that few seeds draw."""


@pytest.fixture(scope="module")
def nvml(tmp_path_factory):
    return fake_nvml.build(tmp_path_factory.mktemp("nvml"))


@pytest.fixture(scope="module")
def traced(stock, nvml, tmp_path_factory):
    healthy, reached = job.run(tmp_path_factory.mktemp("trace"), nvml)
    job.check(healthy, stock)
    counts = Counter(process for processes in reached.values() for process in processes)
    print(f"{len(reached)} places: {dict(counts)}")
    assert counts.keys() == places.PROCESSES.keys()
    # A job that has fallen back would hide the places of snapshots and of a recovery in place.
    assert healthy.entries("plan")[-1]["state_source"] == "peers", healthy.run.output
    assert healthy.entries("plan")[-1]["resume_step"] > 5, healthy.run.output
    assert healthy.processes[0][0] == healthy.processes[-1][0], healthy.run.output
    return reached


def draw(seed, traced):
    """Return a fault and an order of the places, in which no place's rank depends on the others."""
    order = sorted(traced, key=lambda place: Random(f"{seed} {place}").random())
    return places.FAULTS[seed % len(places.FAULTS)], order


@pytest.mark.parametrize(
    "seed", [*SEEDS_OF_CI, *(pytest.param(seed, marks=pytest.mark.chaos) for seed in SEEDS)]
)
def test_a_job_trains_as_under_torchrun_despite_a_planted_fault(
    seed, traced, stock, nvml, tmp_path_factory
):
    fault, order = draw(seed, traced)
    # Whether a job reaches some of the places depends on its timing.
    for place in order[:DRAWS]:
        print(f"seed {seed}: {fault} at {place}")
        planted, fired = job.run(tmp_path_factory.mktemp(f"seed-{seed}-"), nvml, place, fault)
        job.check(planted, stock)
        if place in fired:
            return
    pytest.fail("The fault has never fired.")


@pytest.mark.chaos
@pytest.mark.parametrize(("fault", "name"), KINDS.values(), ids=KINDS)
def test_a_job_survives_a_fault_at_each_kind_of_place(fault, name, traced, stock, nvml, tmp_path):
    place = min(place for place in traced if place.endswith(name))
    planted, fired = job.run(tmp_path, nvml, place, fault)
    job.check(planted, stock)
    assert place in fired


@pytest.mark.chaos
def test_a_job_without_hooks_survives_a_fault_in_its_workers(traced, stock, nvml, tmp_path):
    place = min(place for place in traced if place.endswith("_start_cuda device_count"))
    planted, fired = job.run(tmp_path, nvml, place, "segfault", ["megatron.protection=restarts"])
    job.check(planted, stock)
    assert place in fired
