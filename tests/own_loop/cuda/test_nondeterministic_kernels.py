"""By default a GPU uses deterministic kernels only to rerun a suspect step."""

import json

import pytest
import torch

from everstep.ntp.uneven.model.attention import CausalAttention
from tests.emulator.environment import emulated_gpus
from tests.own_loop.jobs.test_anomalies import BAD_DATA, check_anomalies, wrong
from tests.support.launcher import run_job, shape

pytestmark = pytest.mark.chaos


def round_at_random():
    """A patch: attention rounds differently each time, unless kernels are to be deterministic."""
    forward = CausalAttention.forward

    def noisy(*args, **kwargs):
        context = forward(*args, **kwargs)
        if torch.are_deterministic_algorithms_enabled():
            return context
        return context * (1 + 1e-6 * torch.randn_like(context))

    CausalAttention.forward = noisy


def test_only_faulty_gpus_are_blamed(tmp_path):
    settings = (*shape(tensor=2, replicas=2), "train.dtype=float32", "train.steps=9")
    faults = [wrong(3, (1, 0, 1)), BAD_DATA, wrong(7, (0, 0, 1), persistent=True)]
    with emulated_gpus(4):
        run = run_job(tmp_path, faults, settings, (round_at_random,))
    assert run.exit_code == 0, run.output
    check_anomalies(
        run,
        (3, "transient", "redo", "node0/3"),
        (5, "correct", "skip", None),
        (7, "persistent", "fence", "node0/1"),
    )


@pytest.mark.parametrize("setting", ["rerun.tolerance=null", "rerun.tolerance=0"])
def test_two_runs_of_a_step_are_equal_only_where_that_is_asked_for(tmp_path, setting):
    settings = (*shape(replicas=1), "train.dtype=float32", "train.steps=3", setting)
    with emulated_gpus(1):
        settings += ("rerun.mode=report_determinism_stats",)
        run = run_job(tmp_path, (), settings, (round_at_random,))
    assert run.exit_code == 0, run.output
    assert (run.summary["determinism"]["largest"] > 0) == setting.endswith("null")


def test_a_run_of_an_earlier_version_keeps_deterministic_kernels(tmp_path):
    settings = (*shape(replicas=1), "train.dtype=float32", "train.decay_steps=9")
    settings += ("checkpoint.every_steps=1",)
    journal = run_job(tmp_path, (), (*settings, "train.steps=1")).directory / "journal.jsonl"
    entries = [*map(json.loads, journal.read_text().splitlines())]
    del next(each for each in entries if each["event"] == "start")["settings"]["train.revision"]
    journal.write_text("".join(f"{json.dumps(each)}\n" for each in entries))
    with emulated_gpus(1):
        settings += ("train.steps=4", "rerun.mode=report_determinism_stats")
        run = run_job(tmp_path, (), settings, (round_at_random,))
    assert run.exit_code == 0, run.output
    assert run.summary["determinism"]["identical"] == run.summary["determinism"]["steps"] == 3
