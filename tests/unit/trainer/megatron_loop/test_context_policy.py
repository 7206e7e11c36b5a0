"""When a standby may hold a CUDA context beside its rank."""

from types import SimpleNamespace

import pytest

from everstep.elastic.protocol.bans import STANDBY_CONTEXTS
from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.snapshots import RankSetup
from everstep.health.events import DeviceId
from everstep.trainer.megatron_loop.adapter import cuda_variables
from everstep.trainer.megatron_loop.worker.context_policy import SUSPECT_SECONDS, ContextPolicy

GIB = 1 << 30
GPU = DeviceId(0, 0)
OUT_OF_MEMORY = ["torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB."]


def plan(replicas=8, stage=0, **setup):
    return SimpleNamespace(
        megatron=RankSetup(servers={}, buddies={}, **setup),
        guests=setup.get("guests", ()),
        is_in_place=True,
        full_tp_replicas=range(replicas),
        rows={0: range(2)},
        placement=[(SimpleNamespace(stage=stage), SimpleNamespace(device=GPU))],
    )


def reading(peak, *, cached=0, outside=2, generation=1):
    idle = int((80 - outside - peak - cached) * GIB)
    return MemoryReading(generation, 8, 80 * GIB, int(outside * GIB), GIB, int(peak * GIB), idle)


def holding(peak=60):
    policy = ContextPolicy(GPU)
    assert [policy.observe(plan(), reading(peak)) for _ in range(3)] == [False, True, False]
    return policy


@pytest.mark.parametrize(
    ("second", "under"),
    [
        pytest.param(reading(62), plan(), id="a growing peak"),
        pytest.param(reading(60, cached=12), plan(), id="a large cache"),
        pytest.param(reading(60, outside=14), plan(), id="another process"),
        pytest.param(reading(60, generation=2), plan(), id="a new plan"),
        pytest.param(MemoryReading(1, 8, 80 * GIB, 0, 0, GIB), plan(), id="other variables"),
        pytest.param(reading(60), plan(guests=("a guest",)), id="guests"),
        pytest.param(reading(60), plan(banned_features={STANDBY_CONTEXTS: ""}), id="a ban"),
    ],
)
def test_no_context_is_taken_after(second, under):
    policy = ContextPolicy(GPU)
    policy.observe(plan(), reading(60))
    assert not policy.observe(under, second)


@pytest.mark.parametrize(
    ("new", "gives_way"),
    [
        (plan(), False),
        (plan(replicas=7), False),
        (plan(replicas=4), True),
        (plan(stage=1), True),
        (plan(guests=("a guest",)), True),
        (plan(banned_features={STANDBY_CONTEXTS: ""}), True),
    ],
)
def test_a_context_gives_way_to_a_plan_that_may_need_it_unless_it_becomes_the_rank(new, gives_way):
    assert holding().must_give_way(new, has_rank=True) == gives_way
    assert not holding().must_give_way(new, has_rank=False)


def test_a_context_never_serves_another_command():
    assert holding().must_give_way(plan(update="new flags"), has_rank=False)


def test_the_planner_sees_what_grows_outside_but_not_the_context():
    policy = holding()
    assert policy.for_planner(reading(60, outside=2.5)).outside == 2 * GIB
    assert policy.for_planner(reading(60, outside=6)).outside == 5 * GIB


def test_no_context_follows_one_that_gave_way():
    policy = holding()
    policy.gave_way(100.0)
    assert not policy.observe(plan(), reading(60))


def test_a_context_takes_the_blame_once_and_only_for_a_lack_of_gpu_memory():
    assert not ContextPolicy(GPU).takes_blame(OUT_OF_MEMORY, 100.0)
    policy = holding()
    assert not policy.takes_blame(["MemoryError", "CUDA error: illegal memory access"], 100.0)
    policy.gave_way(100.0)
    assert not policy.takes_blame(OUT_OF_MEMORY, 101.0 + SUSPECT_SECONDS)
    assert [policy.takes_blame(OUT_OF_MEMORY, 101.0) for _ in range(2)] == [True, False]


@pytest.mark.parametrize(
    ("name", "matters"),
    [("PYTORCH_CUDA_ALLOC_CONF", True), ("CUBLAS_WORKSPACE_CONFIG", True), ("NCCL_ALGO", False)],
)
def test_a_rank_notices_the_variables_that_a_standby_would_miss(monkeypatch, name, matters):
    monkeypatch.setattr(cuda_variables, "_of_standby", [])
    assert not cuda_variables.are_unchanged()
    cuda_variables.remember()
    monkeypatch.setenv(name, "set by the script")
    assert cuda_variables.are_unchanged() != matters
