"""The counts of a first step on fewer replicas show whether it had its share of the batch."""

import sys
from dataclasses import replace
from types import SimpleNamespace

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
    found.watch_loss(lambda: audit.dist.all_reduce(None, group=group))
    assert any(found.problems()) == is_across
