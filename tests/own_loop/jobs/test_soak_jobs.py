"""Whole jobs in which a worker gets SIGKILL 50 times, in every phase of a step. The workers that
survive accumulate no descriptors, threads or memory, and their agent no descriptors or threads.
"""

import json
import os
import pickle
from functools import partial

import pytest
from soak import FAILURES, JOBS, WARM_UP_FAILURES, check_flat, descriptors_and_threads, usage

from everstep.trainer.own_loop.worker.runtime import Worker
from tests.own_loop.jobs.replacements import wait_for_replacements
from tests.support.launcher import SHORT_QUARANTINE, run_job, shape

STEPS_PER_FAILURE = 3
"""One with all workers, one with the kill, and one that may still lack the worker."""
PATIENCE_SECONDS = 120


def record_usage(folder):
    """A patch: workers write their usage, and that of their agent, after 5 and after 50 kills."""
    hold_gradients = Worker.hold_gradients

    def hold_and_measure(worker):
        hold_gradients(worker)
        kills, rest = divmod(worker.machine.session.step, STEPS_PER_FAILURE)
        if kills in (WARM_UP_FAILURES, FAILURES) and not rest:
            of_agent = descriptors_and_threads(os.getppid())
            (folder / f"{os.getpid()}.{kills}").write_bytes(pickle.dumps((usage(), of_agent)))

    Worker.hold_gradients = hold_and_measure


@pytest.mark.chaos
@pytest.mark.parametrize("name", JOBS)
def test_50_kills_leak_nothing(tmp_path, name):
    job = JOBS[name]
    phases = ["forward", "backward", "grad_sync", "vote", "optimizer"]
    phases += ["dispatch"] * ("expert" in job.parallel) + ["keys"] * ("context" in job.parallel)
    kill = {"kind": "sigkill", "target": {"replica": 1, "slot": 0}, "heal_at_step": 0}
    faults = [
        kill | {"at_step": STEPS_PER_FAILURE * number + 1, "phase": phases[number % len(phases)]}
        for number in range(FAILURES)
    ]
    # Both measurements follow the same kind of recovery, so that the same lazy caches are filled.
    for number in (WARM_UP_FAILURES, FAILURES):
        faults[number - 1]["phase"] = "forward"
    train = job.train | {"steps": STEPS_PER_FAILURE * FAILURES + 1, "seq_length": 8}
    settings = [
        *shape(**job.parallel),
        f"model={json.dumps(job.model)}",
        *(f"train.{key}={json.dumps(value)}" for key, value in train.items()),
        *SHORT_QUARANTINE,
        # The saver holds state too. It has saved before the first measurement.
        f"checkpoint.every_steps={STEPS_PER_FAILURE}",
        "health.burn_in='off'",
        f"health.progress_floor_seconds={PATIENCE_SECONDS}",
    ]
    (folder := tmp_path / "usage").mkdir()
    patches = wait_for_replacements, partial(record_usage, folder)
    run = run_job(tmp_path, faults, settings, patches)
    assert run.exit_code == 0, run.output
    assert len(run.summary["failures"]) == FAILURES
    pairs = [(e, e.with_suffix(f".{FAILURES}")) for e in folder.glob(f"*.{WARM_UP_FAILURES}")]
    survivors = [pair for pair in pairs if pair[1].exists()]
    assert len(survivors) == len(pairs) - 1 > 0
    for pair in survivors:
        (early, agent_early), (late, agent_late) = (pickle.loads(e.read_bytes()) for e in pair)
        check_flat(early, late, slack=2)
        assert all(now <= then + 8 for then, now in zip(agent_early, agent_late, strict=True))
