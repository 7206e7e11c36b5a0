"""The counts of a step on fewer replicas show whether it had its share of the batch."""

import sys
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from everstep.trainer.megatron_loop.adapter.fewer_replicas import audit, padding
from everstep.trainer.megatron_loop.adapter.wrapping import wrap

RIGHT = audit.Audit(
    counts_batches=True,
    has_run=True,
    step=5,
    planned=8,
    trained=8,
    dealt={5: 8, 6: 16},
    checks_count=True,
    must_read=True,
    real=3,
    padded=4,
    ran=[4, 4],
    batches={1: 4},
    has_weighted=True,
)


def test_a_job_at_its_original_size_has_no_problem():
    assert audit.problem() == ""


@pytest.mark.parametrize(
    "changed",
    [
        {},
        {"must_read": False, "batches": {}, "dealt": {}},
        {"checks_count": False, "counted": 13},
        {"counts_batches": False, "batches": {1: 8}},
    ],
)
def test_a_right_step_has_no_problem(changed):
    assert not list(replace(RIGHT, **changed).problems())


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"has_run": False}, "bypassed the schedule"),
        ({"ran": [4, 2]}, "ran 2 times in a step of 3 real and 1 dummy microbatches"),
        ({"batches": {1: 8}}, "read 8 batches"),
        ({"batches": {}}, "read 0 batches"),
        ({"trained": 16}, "iteration 6 trained on 16 samples instead of 8"),
        ({"dealt": {5: 4}}, "read 4 samples"),
        ({"dealt": {}}, "bypassed the sampler"),
        ({"counted": 4}, "counted 4 samples"),
        ({"has_weighted": False}, "weights the losses itself"),
    ],
)
def test_the_problem_says_what_differs(monkeypatch, changed, said):
    monkeypatch.setattr(audit, "current", replace(RIGHT, **changed))
    assert said in audit.problem()


def test_a_step_does_not_pass_on_the_counts_of_the_one_before(monkeypatch):
    monkeypatch.setattr(audit, "current", replace(RIGHT))
    assert audit.end_step(8) == ""
    assert "bypassed the schedule" in audit.end_step(8)


@pytest.mark.parametrize(
    ("replicas", "name", "members", "is_across"),
    [
        (2, "undefined", [0, 1, 2, 3], True),
        (2, "undefined", [0, 2], True),
        (2, "undefined", [0, 1], False),
        (1, "undefined", [0, 1], True),
        (1, "undefined", [0], True),
        (1, "TENSOR_MODEL_PARALLEL_GROUP", [0, 1], False),
    ],
)
def test_a_group_across_tp2_replicas_is_recognized_by_its_members(
    monkeypatch, replicas, name, members, is_across
):
    peers = SimpleNamespace(ranks=range(0, 2 * replicas, 2))
    state = SimpleNamespace(get_data_parallel_group=lambda: peers)
    monkeypatch.setitem(sys.modules, "megatron.core", SimpleNamespace(parallel_state=state))
    monkeypatch.setattr(audit.dist, "get_process_group_ranks", lambda group: group.ranks)
    monkeypatch.setattr(audit.dist, "get_world_size", lambda: 2 * replicas)
    monkeypatch.setattr(audit.dist, "all_reduce", lambda tensor, group: None)
    found, group = replace(RIGHT), SimpleNamespace(group_desc=name, ranks=members)

    def loss_function(tokens):
        audit.dist.all_reduce(tokens, group=group)
        return torch.ones(()), tokens, {}

    found.watch_loss(loss_function, torch.ones(()))
    assert any(found.problems()) == is_across


@pytest.fixture
def with_peer(monkeypatch):
    """Another replica adds 3 in each all-reduce."""
    monkeypatch.setattr(audit, "joins_replicas", lambda _: True)
    monkeypatch.setattr(audit.dist, "all_reduce", lambda tensor: tensor.add_(3))


@pytest.mark.parametrize(
    ("ending", "reaches_gradient"),
    [
        (lambda loss, total: (loss * 2, {"loss": total[0] / total[1]}), False),
        (lambda loss, total: (loss, {"logged": total[0].item(), "own": loss.detach()}), False),
        (lambda loss, total: (loss / total[1], {}), True),
        (lambda loss, total: (loss.div_(total[1]), {}), True),
        (lambda loss, total: (loss / total.tolist()[1], {}), True),
        (lambda loss, total: (loss * (0 if total[0] > 9 else 1), {}), True),
        (lambda loss, total: (loss, total[1].int(), {}), True),
        (lambda loss, total: (loss, int(total[1]), {}), True),
    ],
)
def test_only_a_collective_that_reaches_the_gradient_is_a_problem(
    with_peer, ending, reaches_gradient
):
    def loss_function():
        loss = torch.ones(2, requires_grad=True).sum()
        audit.dist.all_reduce(total := torch.stack([loss.detach(), torch.ones(())]))
        return ending(loss, total)

    found = replace(RIGHT)
    for _ in range(2):
        found.watch_loss(loss_function)
    assert any(found.problems()) == reaches_gradient


def test_a_dummy_microbatch_adds_nothing_to_a_pair_that_the_script_sums(with_peer):
    def loss_function(loss):
        audit.dist.all_reduce(summed := torch.ones(2))
        return loss, {"summed": summed, "own": torch.ones(2)}

    _, report = padding._padding_loss(loss_function, torch.ones(()))
    assert (report["summed"].tolist(), report["own"].tolist()) == ([3, 3], [0, 0])


def test_a_dummy_microbatch_has_no_tokens_but_its_loss_can_be_divided_by_them():
    def as_in_megatron_14(num_microbatches):
        loss, tokens, _ = padding._padding_loss(
            lambda it: (it, torch.tensor(7), {}), torch.ones(())
        )
        return loss / tokens / num_microbatches, tokens

    step = padding._Step(None, 2, [], None, is_padding=True)
    assert wrap(as_in_megatron_14, partial(padding.end_forward, step))(3) == (0, 0)
