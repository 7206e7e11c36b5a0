"""When a standby may hold a CUDA context beside its rank."""

from functools import partial
from types import SimpleNamespace

import pytest

from everstep.elastic.protocol.bans import STANDBY_CONTEXTS
from everstep.elastic.protocol.messages import PeakSettled
from everstep.elastic.protocol.snapshots import RankSetup
from everstep.health.events import DeviceId
from everstep.trainer.hooks import cuda_variables
from everstep.trainer.worker.context_policy import SUSPECT_SECONDS, ContextPolicy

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


def settled(peak=60, free=18):
    return PeakSettled(80 * GIB, peak * GIB, free * GIB)


def holding(memory=None):
    policy = ContextPolicy(GPU)
    assert policy.observe(plan(), memory or settled())
    return policy


@pytest.mark.parametrize(
    ("memory", "under"),
    [
        pytest.param(settled(free=7), plan(), id="a narrow margin"),
        pytest.param(settled(), plan(guests=("a guest",)), id="guests"),
        pytest.param(settled(), plan(banned_features={STANDBY_CONTEXTS: ""}), id="a ban"),
    ],
)
def test_no_context_is_taken_with(memory, under):
    policy = ContextPolicy(GPU)
    assert not policy.observe(under, memory)
    assert policy.can_start_cuda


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


def test_even_a_small_peak_says_nothing_about_another_stage():
    assert holding(settled(peak=1, free=77)).must_give_way(plan(stage=1), has_rank=True)


def test_no_context_follows_one_that_ran_short():
    policy = holding()
    policy.ran_short(100.0)
    assert not policy.observe(plan(), settled())


def test_a_context_takes_the_blame_once_and_only_for_a_lack_of_gpu_memory():
    policy = holding()
    blames = partial(policy.takes_blame, OUT_OF_MEMORY, is_held=False)
    assert not blames(100.0)
    others = ["MemoryError", "CUDA error: illegal memory access"]
    assert not policy.takes_blame(others, 100.0, is_held=True)
    policy.ran_short(100.0)
    assert not blames(101.0 + SUSPECT_SECONDS)
    assert [blames(101.0), blames(101.0)] == [True, False]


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
