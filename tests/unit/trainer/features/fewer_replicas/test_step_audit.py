"""The counts of a step on fewer replicas show whether it had its share of the batch."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from everstep.trainer.features.fewer_replicas import audit, collectives, dummies, padding
from everstep.trainer.hooks.wrapping import wrap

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
        ({"obstacle": "the encoder keeps statistics"}, "the encoder keeps statistics"),
    ],
)
def test_the_problem_says_what_differs(monkeypatch, changed, said):
    monkeypatch.setattr(audit, "current", replace(RIGHT, **changed))
    assert said in audit.problem()


def test_a_step_does_not_pass_on_the_counts_of_the_one_before(monkeypatch):
    monkeypatch.setattr(audit, "current", replace(RIGHT))
    assert audit.end_step(8) == ""
    assert "bypassed the schedule" in audit.end_step(8)


@pytest.fixture
def with_peer(monkeypatch):
    """Another replica adds 3 in each all-reduce."""
    monkeypatch.setattr(collectives, "joins_replicas", lambda _: True)
    monkeypatch.setattr(torch.distributed, "all_reduce", lambda tensor: tensor.add_(3))


def test_a_dummy_microbatch_adds_nothing_to_a_pair_that_the_script_sums(with_peer):
    def loss_function(loss):
        torch.distributed.all_reduce(summed := torch.ones(2))
        return loss, {"summed": summed, "own": torch.ones(2)}

    _, report = dummies.loss_of_script(loss_function, torch.ones(()))
    assert (report["summed"].tolist(), report["own"].tolist()) == ([3, 3], [0, 0])


def test_a_dummy_microbatch_has_no_tokens_but_its_loss_can_be_divided_by_them():
    def as_in_megatron_14(num_microbatches):
        loss, tokens, _ = dummies.loss_of_script(
            lambda it: (it, torch.tensor(7), {}), torch.ones(())
        )
        return loss / tokens / num_microbatches, tokens

    step = padding._Step(None, 2, [], None, is_padding=True)
    assert wrap(as_in_megatron_14, partial(padding.end_forward, step))(3) == (0, 0)
