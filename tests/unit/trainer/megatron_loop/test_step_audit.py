"""The counts of a first step on fewer replicas show whether it had its share of the batch."""

from dataclasses import replace

import pytest

from everstep.trainer.megatron_loop.adapter.fewer_replicas import audit

RIGHT = audit.Audit(
    counts_batches=True,
    has_begun=True,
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
    [{}, {"must_read": False, "batches": {}}, {"counts_batches": False, "batches": {1: 8}}],
)
def test_a_right_step_has_no_problem(changed):
    assert not list(replace(RIGHT, **changed).problems())


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"has_begun": False}, "bypassed the schedule"),
        ({"ran": [4, 2]}, "ran 2 times in a step of 3 real and 1 dummy microbatches"),
        ({"batches": {1: 8}}, "read 8 batches"),
        ({"batches": {}}, "read 0 batches"),
        ({"has_weighted": False}, "weights the losses itself"),
    ],
)
def test_the_problem_says_what_differs(monkeypatch, changed, said):
    monkeypatch.setattr(audit, "current", replace(RIGHT, **changed))
    assert said in audit.problem()
