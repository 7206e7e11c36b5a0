"""Registered state that differs between replicas rules out another number of them."""

from contextlib import closing
from types import SimpleNamespace as Values

import pytest
import torch

import everstep
from everstep.elastic.protocol.recovery_checks import Check, RecoveryKind
from everstep.trainer.base.errors import LayoutUnfit
from everstep.trainer.features.snapshots.own_state import OwnState
from everstep.trainer.features.snapshots.replica_states import ReplicaStates, differing, share


class Votes:
    """The other ranks cast what this one has cast in the first vote."""

    others = None
    count = 0

    def cast(self, _, flags):
        self.count += 1
        self.others = self.others or flags
        return Values(result=lambda: Values(flags={*flags, *self.others}))


def part(*numbers, words=()):
    return ["list", ["tensor", 0, "cpu"], ["set", *words]], [torch.tensor(numbers)]


@pytest.mark.parametrize(
    ("last", "names"),
    [
        (("stage 0", {"seen": part(1, 2, words="ba")}), []),
        (("stage 1", {"seen": part(7)}), []),
        (("stage 0", {"seen": part(2, 1, words="ab")}), ["seen"]),
        (("stage 0", {"seen": part(1, 2, words="ac")}), ["seen"]),
        (("stage 0", {}), ["seen"]),
    ],
)
def test_one_replica_of_many_is_enough_to_differ(last, names):
    held = [("stage 0", {"seen": part(1, 2, words="ab")})] * 5 + [last]
    assert differing(share(Votes(), held)) == names


@pytest.fixture
def own():
    with closing(OwnState(pytest.fail)) as state:
        yield state


def states_of(own, replicas, restore=None, votes=None):
    assignment = Values(
        has_all_replicas=replicas == 3,
        config=Values(megatron=Values(is_trusted=False, context=1)),
        plan=Values(full_tp_replicas=range(replicas)),
        megatron=Values(check=Check(RecoveryKind.FEWER_REPLICAS), restore=restore),
    )
    return ReplicaStates(assignment, votes or Votes(), own)


@pytest.mark.parametrize("equal_steps", [1, 2, 40])
def test_replicas_give_up_the_smaller_layout_in_the_step_in_which_they_diverge(own, equal_steps):
    everstep.register_state("norm", norm := torch.nn.BatchNorm1d(2))
    fewer, full = states_of(own, 2), states_of(own, 3)
    for states in [fewer, full] * equal_steps:
        states.step_computed("")
    norm(torch.rand(4, 2))
    full.step_computed("")
    with pytest.raises(LayoutUnfit, match="'norm' differs between the replicas"):
        fewer.step_computed("")


@pytest.mark.parametrize(("elsewhere", "count"), [("{}", 7), ('{"norm": "a1"}', 100)])
def test_a_rank_without_state_waits_in_every_step_only_if_another_has_some(own, elsewhere, count):
    votes = Votes()
    votes.others = [f'["last stage", {elsewhere}]']
    states = states_of(own, 2, votes=votes)
    for _ in range(100):
        states.step_computed("first stage")
    assert votes.count == count


def test_a_single_replica_needs_a_snapshot_to_show_that_its_state_is_everybodys(own):
    states_of(own, 1).step_computed("")
    everstep.register_state("norm", torch.nn.BatchNorm1d(2))
    states_of(own, 1, restore="a snapshot").step_computed("")
    with pytest.raises(LayoutUnfit, match="may differ"):
        states_of(own, 1).step_computed("")
