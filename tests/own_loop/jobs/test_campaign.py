"""Entire jobs are killed at random times, lose a file of their newest checkpoint, and resume.

CI runs none, ``make chaos`` some; ``EVERSTEP_CAMPAIGN_SEEDS=200`` sets how many. A seed
that failed runs again with ``-k seed7``.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.own_loop.jobs.campaign import JOB, run_seed
from tests.support.shared_memory import warn_unless_isolated
from tests.support.forked import server
from tests.support.launcher import ONE_PIECE, Run, run_job

SEEDS = int(os.environ.get("EVERSTEP_CAMPAIGN_SEEDS", "10"))
LONGEST_SECONDS = 300.0


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The job, left alone."""
    run = run_job(tmp_path_factory.mktemp("campaign") / "calm", overrides=[*JOB, *ONE_PIECE])
    assert run.exit_code == 0, run.output
    return run


@pytest.mark.chaos
@pytest.mark.parametrize("seed", [pytest.param(seed, id=f"seed{seed}") for seed in range(SEEDS)])
def test_a_killed_job_with_a_damaged_checkpoint_goes_on(
    seed: int, tmp_path: Path, calm: Run
) -> None:
    warn_unless_isolated(tmp_path)
    log = tmp_path / "seed.log"
    process = server().start(run_seed, log, seed, str(tmp_path / "job"), str(calm.directory))
    try:
        assert process.connection.poll(LONGEST_SECONDS), f"not over: {log.read_text()}"
        assert process.connection.recv(), log.read_text()
    finally:
        process.kill()
        process.join()
        process.connection.close()
