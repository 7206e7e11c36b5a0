"""Only the factories, the configuration and the views ask which training loop a job runs on.

Other code calls a method of the loop (`trainer.launch.loop.Loop`), or is given the value it needs.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ASKS = re.compile(
    r"""
    \bon_megatron_loop\b
    | (?<!for\ )\bloop("\))?\ (==|!=|is\ (not\ )?Loop|(not\ )?in\ [({])
    | (==|!=)\ [\w.]*\bloop\b
    | \bcase\ .*"loop":
    | \bshape\.megatron\b
    | "(everstep|megatron)"\ if\b
    | \bisinstance\(.*\b(Megatron|Own)\w*(Loop|Start|Job|Plan|Part)\b
    """,
    re.VERBOSE,
)
FOLDERS_THAT_MAY_ASK = {"config", "views", "megatron", "megatron_loop", "own_loop"}
FILES_THAT_MAY_ASK = {
    # The factories.
    "elastic/controller/loops.py",
    "trainer/launch/loops.py",
    "trainer/model/job_shape.py",
    # These choose the loop, write it into the configuration, and keep a run on it.
    "trainer/cli/megatron.py",
    "trainer/cli/selftest.py",
    "trainer/launch/loop_choice.py",
    "trainer/launch/prepare.py",
    "trainer/launch/script_command.py",
    "trainer/launch/written_job.py",
    # The simulator configures the same job for both loops.
    "trainer/simulation/scenario.py",
    "trainer/operations/simulation_scenario.py",
    # Views of a job file, and of what a run has recorded.
    "elastic/launch/stored_status.py",
    "elastic/run_files/incident_history.py",
    "elastic/run_files/job_stats.py",
    "elastic/run_files/steps.py",
    "elastic/run_files/summary.py",
    "health/formatting.py",
    "trainer/cli/plan.py",
    "trainer/model/megatron_checkpoints.py",
    "trainer/selftest/demo/comparison.py",
    # This ends a job without the controller's code, and so without its classes for each loop.
    "elastic/leader/last_resort.py",
    # The data types that have a field for only one of the loops.
    "elastic/planning/job_shape.py",
    "elastic/protocol/plan_delta.py",
    "elastic/protocol/plan_history.py",
}


def test_only_the_listed_files_ask_which_loop_runs() -> None:
    asking = {
        str(path.relative_to(ROOT))
        for package in ("trainer", "elastic", "ntp", "health")
        for path in (ROOT / package).rglob("*.py")
        if FOLDERS_THAT_MAY_ASK.isdisjoint(path.relative_to(ROOT).parts)
        and ASKS.search(path.read_text(encoding="utf-8"))
    }
    assert asking - FILES_THAT_MAY_ASK == set()


@pytest.mark.parametrize(
    "line",
    [
        "if job.config.on_megatron_loop:",
        'if config.script.loop == "megatron":',
        "if begun != config.script.loop:",
        "if run.shape.megatron is not None:",
        "if isinstance(plan, MegatronPlan):",
        "if isinstance(found, MegatronStart):",
    ],
)
def test_conditions_on_the_loop_are_recognized(line: str) -> None:
    assert ASKS.search(line)
