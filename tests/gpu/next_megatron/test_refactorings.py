"""A refactored Megatron keeps the job's level, unless it passes a hook by. The job then says so.

Either way, it trains through a kill and a lost GPU with the samples and losses of torchrun.
"""

import json
import re
import subprocess
import sys
from dataclasses import dataclass

import pytest

from tests.gpu.conformance import launchers
from tests.gpu.conformance.observations import journal_of
from tests.gpu.next_megatron import refactorings
from tests.gpu.next_megatron.jobs import JOB, changed_megatron, train

HARMLESS = [it for name, it in vars(refactorings).items() if name.startswith(("a_", "an_"))]
HARMLESS.remove(refactorings.a_successor)
BYPASSED = {
    "save_checkpoint": "checkpointing",
    "load_checkpoint": "checkpointing",
    "save_checkpoint_and_time": "training",
    "train_step": "training",
}
IN_CI = refactorings.a_wrapper_class, "save_checkpoint"


@dataclass
class Refactored:
    edit: object

    def apply(self, folder):
        """Edit the copy of Megatron, and leave the folder of the job's script as it is."""
        if (package := folder / "megatron/training").is_dir():
            self.edit(package)
        return True


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    (seen,) = launchers.play(JOB, launchers.torchrun, tmp_path_factory.mktemp("torchrun") / "job")
    return seen


def cases(values):
    return [pytest.param(it, marks=() if it in IN_CI else pytest.mark.chaos) for it in values]


def outcome_with(edit, reference, folder):
    """Return how the job ended, and its protection at the end."""
    with changed_megatron(Refactored(edit), folder / "packages") as job:
        outcome = train(job, reference, folder / "everstep")
    (summary,) = folder.glob("everstep/job/*/*/summary.json")
    command = [sys.executable, "-m", "everstep", "status", "--json", summary.parent]
    status = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
    return outcome, status["protection"]


@pytest.mark.parametrize("edit", cases(HARMLESS))
def test_a_refactoring_keeps_the_level(edit, reference, tmp_path):
    outcome, protection = outcome_with(edit, reference, tmp_path)
    assert (outcome, protection["level"]) == ("completed", "fewer_replicas"), protection
    journal = journal_of(tmp_path / "everstep/job")
    assert [it for it in journal if it["event"] in ("bans", "in_place_failed")] == []
    _, *recoveries = (it["reason"] for it in journal if it["event"] == "plan")
    assert all("from the snapshot" in reason for reason in recoveries), recoveries


@pytest.mark.parametrize("function", cases(BYPASSED))
def test_a_function_that_megatron_no_longer_calls_lowers_the_level(function, reference, tmp_path):
    edit = refactorings.a_successor(function, BYPASSED[function])
    outcome, protection = outcome_with(edit, reference, tmp_path)
    assert outcome.startswith("completed") and protection["level"] == "restarts", protection
    why = protection["why_not_higher"]
    assert re.search(rf"(without calling|does not call) (Megatron's )?{function}\b", why)
