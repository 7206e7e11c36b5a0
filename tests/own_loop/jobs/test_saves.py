"""A job saves asynchronously, and leaves only complete checkpoints."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.launcher import EVERSTEP, run_job

pytestmark = pytest.mark.chaos

EVERY_STEPS, KEEP, LAST = 4, 3, 29


def checkpoint(command: str, run_dir: Path) -> list[str]:
    """The lines that `everstep checkpoint` prints."""
    asked = [str(EVERSTEP), "checkpoint", command, str(run_dir)]
    done = subprocess.run(asked, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


def test_a_worker_killed_beside_a_save_costs_that_save_at_most(tmp_path: Path) -> None:
    # The save of step 7 has just begun.
    kill = {
        "at_step": 8,
        "phase": "forward",
        "target": {"replica": 1, "slot": 2},
        "kind": "sigkill",
        "heal_at_step": 15,
    }
    settings = [f"checkpoint.every_steps={EVERY_STEPS}", f"checkpoint.keep={KEEP}"]
    run = run_job(tmp_path / "run", [kill], settings)
    assert run.exit_code == 0, run.output
    complete = [(e["step"], e["generation"]) for e in run.journal if e["event"] == "checkpoint"]
    # On a busy machine the save before may still be written.
    others = ("checkpoint_given_up", "checkpoint_skipped")
    failed = [(e["step"], e["generation"]) for e in run.journal if e["event"] in others]
    assert (7, 1) in complete + failed
    assert complete[-1][0] == LAST and len(complete) > KEEP
    kept = sorted(f"step-{step:09}-g{generation}" for step, generation in complete[-KEEP:])
    assert sorted(path.name for path in (run.directory / "checkpoints").iterdir()) == kept
    assert sorted(line.split()[0] for line in checkpoint("ls", run.directory)[1:]) == kept
    assert sorted(checkpoint("verify", run.directory)) == [f"{name}: sound" for name in kept]
