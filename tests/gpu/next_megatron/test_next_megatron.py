"""Each changed Megatron trains through a kill, and through a GPU that is lost for a while.

EVERSTEP_SEED chooses another 40 changes.
"""

import json
import os
import re
import shutil
import sys
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
import yaml

from tests.gpu.conformance import launchers
from tests.gpu.conformance.catalog import NO_DROPOUT
from tests.gpu.conformance.comparison import saved_iteration
from tests.gpu.conformance.observations import UNLOADABLE, journal_of, output_of
from tests.gpu.conformance.scenario import Start, scenario
from tests.gpu.next_megatron import changes
from tests.gpu.next_megatron.own_hooks import BrokenHook, take_inventory
from tests.gpu.stock_megatron.oracle import StockFailed
from tests.support import forked

pytestmark = pytest.mark.chaos

CHANGES = 40
# It would be easy to finish by always giving up the hooks.
MAX_OUTCOMES = {"halted": 4, "completed without hooks": CHANGES // 2}
MAX_DRAWS = 6
ITERATIONS = 16
# torchrun gets a kill too, which shows that the changed Megatron can still resume.
START = Start(at={5: "kill", 9: "lose_gpu", 12: "regain_gpu"}, equivalent=Start(at={5: "kill"}))
FLAGS = f"""{NO_DROPOUT} --train-iters {ITERATIONS} --save-interval 3 --eval-interval 10
--use-distributed-optimizer"""
JOB = scenario(START, flags=FLAGS, ranks=2)


@dataclass
class Unchanged:
    """The job on the installed Megatron."""

    reference: dict
    """What torchrun's user observes."""
    hooks: list
    """The feature, hook and phase of each hook that ran."""
    names: dict
    """The names that those features declare, with the parameters of functions."""
    outcomes: dict = field(default_factory=dict)
    """The changes so far, by their outcome."""


@pytest.fixture(scope="module")
def unchanged(tmp_path_factory):
    folder = tmp_path_factory.mktemp("unchanged")
    (reference,) = launchers.play(JOB, launchers.torchrun, folder / "torchrun")
    assert (
        train(JOB, reference, folder / "everstep", partial(take_inventory, folder)) == "completed"
    )
    hooks = [*map(json.loads, sorted({*(folder / "hooks").read_text().splitlines()}))]
    declared = json.loads((folder / "names").read_text())
    names = dict(each for feature, _, _ in hooks for each in declared[feature])
    # A single word, such as `step`, also names things of torch.
    names = {name: it for name, it in names.items() if not re.fullmatch("_*[a-z]+_*", name)}
    return Unchanged(reference, hooks, names)


@pytest.mark.parametrize("number", range(CHANGES))
def test_a_change_costs_at_most_the_protection(number, unchanged, tmp_path):
    random = Random(f"{os.environ.get('EVERSTEP_SEED', 0)} {number}")
    draw = (a_new_name, a_new_signature, a_second_result, None)[number % 4]
    if draw:
        draws = (draw(random, unchanged.names) for _ in range(MAX_DRAWS))
        change, outcome = train_on_a_changed_megatron(draws, tmp_path)
    else:
        change = BrokenHook(*random.choice(unchanged.hooks))
        print(f"\n{change}", end=" ")
        outcome = train(JOB, unchanged.reference, tmp_path, change.plant)
        assert (tmp_path / "start-1/hook-raised").exists()
        assert re.search("everstep's .* raised .*planted_bug", output_of(tmp_path / "start-1"))
    print(outcome, end=" ")
    alike = unchanged.outcomes.setdefault(outcome, [])
    alike.append(change)
    assert len(alike) <= MAX_OUTCOMES.get(outcome, CHANGES), alike


def a_new_name(random, names):
    return changes.NewName(random.choice([*names]))


def a_new_signature(random, names):
    name = random.choice([name for name in names if names[name] is not None])
    parameters = [each for each in names[name] if each not in ("self", "args", "kwargs")]
    if parameters and random.random() < 0.5:
        return changes.NewParameterName(name, random.choice(parameters))
    return changes.NewFirstParameter(name)


def a_second_result(random, names):
    return changes.SecondResult(random.choice([name for name in names if names[name] is not None]))


def train_on_a_changed_megatron(draws, parent):
    """Return the first of the changes that torchrun still trains, and everstep's outcome."""
    for number, change in enumerate(draws):
        print(f"\n{change}", end=" ")
        folder = parent / str(number)
        with changed_megatron(change, folder / "packages") as job:
            if reference := reference_of(job, folder / "torchrun"):
                return change, train(job, reference, folder / "everstep")
        print("breaks under torchrun", end="")
    pytest.fail("torchrun trained with none of the changes.")


@contextmanager
def changed_megatron(change, folder):
    """Yield the job for a changed copy of Megatron, which everstep's processes then import."""
    shutil.copytree(Path(find_spec("megatron.core").origin).parents[1], folder / "megatron")
    assert change.apply(folder)
    start = replace(START, edit=change.apply)
    start = replace(start, equivalent=replace(START.equivalent, edit=change.apply))
    path = os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH"))))
    with ExitStack() as stack:

        def own_server(*args, plain=forked._server.__wrapped__):
            with patch.object(sys, "path", [str(folder), *sys.path]):
                return stack.enter_context(closing(plain(*args)))

        stack.enter_context(patch.dict(os.environ, PYTHONPATH=path))
        stack.enter_context(patch.object(forked, "_server", own_server))
        yield replace(JOB, history=(start,), megatron=str(folder))
    shutil.rmtree(folder)


def reference_of(job, folder):
    """Return what torchrun's user observes, or None if the job fails."""
    try:
        with closing(launchers.torchrun_server(job)):
            (seen,) = launchers.play(job, launchers.torchrun, folder)
    except StockFailed:
        return None
    return None if seen["exit code", 0] else seen


def train(job, reference, folder, *patches):
    """Run the job under everstep, compare it with torchrun's, and return its outcome."""
    (seen,) = launchers.play(job, partial(launchers.everstep, patches=patches), folder)
    record = folder / "start-1"
    output = output_of(record)
    assert seen["exit code", 0] in (0, 3), output[-4000:]
    (summary,) = folder.glob("job/*/*/summary.json")
    outcome = json.loads(summary.read_text())["outcome"]
    if seen["exit code", 0] == 0:
        assert (outcome, saved_iteration(seen)) == ("completed", ITERATIONS), output[-4000:]
        assert len([*record.glob("event-*")]) == len(START.at)
        assert seen["checkpoint", f"saved/iter_{ITERATIONS:07}"] != UNLOADABLE
        assert seen["evaluated samples", 10] == reference["evaluated samples", 10]
        if yaml.safe_load(summary.with_name("config.yaml").read_text())["megatron"]["why_no_hooks"]:
            outcome += " without hooks"
        elif any(each["event"] == "waiting_for_devices" for each in journal_of(folder / "job")):
            outcome += " without shrinking"
    else:
        # Only a run that has trained may halt, and it keeps all that it has committed.
        assert outcome == "halted" and "cannot continue without hooks" in output, output[-4000:]
        steps = (summary.parent / "steps.jsonl").read_text().splitlines()
        assert steps and saved_iteration(seen) > json.loads(steps[-1])["step"], output[-4000:]
    for iteration in range(1, saved_iteration(seen) + 1):
        assert seen["samples", iteration] == reference["samples", iteration], iteration
        *counts, loss = _numbers(seen["log", f"iteration {iteration}"])
        *their_counts, their_loss = _numbers(reference["log", f"iteration {iteration}"])
        assert (counts, loss) == (their_counts, pytest.approx(their_loss, rel=1e-5)), iteration
    return outcome


def _numbers(fields):
    return [float(each.rpartition(" ")[2]) for each in fields]
