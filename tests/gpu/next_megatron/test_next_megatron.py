"""Each changed Megatron trains through a kill, and through a GPU that is lost for a while.

EVERSTEP_SEED chooses another 40 changes.
"""

import json
import os
import re
from dataclasses import dataclass, field
from functools import partial
from random import Random

import pytest

from tests.gpu.conformance import launchers
from tests.gpu.conformance.observations import output_of
from tests.gpu.next_megatron import changes
from tests.gpu.next_megatron.jobs import JOB, changed_megatron, reference_of, train
from tests.gpu.next_megatron.own_hooks import BrokenHook, take_inventory

pytestmark = pytest.mark.chaos

CHANGES = 40
# It would be easy to finish by always giving up the hooks.
MAX_OUTCOMES = {"halted": 4, "completed without hooks": CHANGES // 2}
MAX_DRAWS = 6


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
