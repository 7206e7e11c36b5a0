"""Plans as changes to the ones before them: whatever happened, the readers get the same plan."""

from __future__ import annotations

import importlib
import re
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
from builders import first_plan, job_shape
from hypothesis import given, settings
from hypothesis import strategies as st
from megatron_cluster import Cluster
from megatron_stage import shape_of
from msgspec import structs

from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.protocol.keys import COMPRESS_BYTES, decode, encode, key_of
from everstep.elastic.protocol.messages import Adopt, StoreMessage, WholePlan
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange, changed, difference
from everstep.elastic.protocol.plan_history import (
    PlanHistory,
    generation_of,
    history_of,
    publication,
    rebuilt,
)
from everstep.elastic.protocol.topology import Member

PROTOCOL = Path(__file__).parents[4] / "elastic" / "protocol"
GRIDS = ((2, 1, 2), (3, 1, 3), (4, 1, 2), (2, 2, 3), (1, 2, 3))
"""Tensor-parallel degree, pipeline stages and replicas."""


def with_guests(tensor: int, stages: int, replicas: int, batch: int, **cluster: int) -> Cluster:
    guests = GuestRules(tuple(range(1, tensor + 1)), always=True)
    return Cluster(shape_of(tensor, stages, replicas, batch, guests=guests), **cluster)


@st.composite
def chains(draw: st.DrawFn) -> Sequence[Plan]:
    """The plans of a run with losses and returns."""
    tensor, stages, replicas = draw(st.sampled_from(GRIDS))
    batch = replicas * draw(st.integers(1, 6))
    nodes = {"per_node": draw(st.sampled_from((1, 2, 4))), "spares": draw(st.integers(0, 2))}
    cluster = with_guests(tensor, stages, replicas, batch, **nodes)
    losses = st.sets(st.integers(0, len(cluster.devices) - 1), max_size=3)
    for lost in draw(st.lists(losses, min_size=1, max_size=6)):
        cluster.plan(*lost)
    return list(cluster.plans.values())


def publish(plans: Sequence[Plan]) -> list[Adopt | PlanChange]:
    """What is published of them, as it comes out of the store."""
    known: dict[int, Plan] = {}
    published = []
    for plan in plans:
        message = publication(known, plan)
        known[plan.generation] = plan
        found = decode("job", key_of("job", message), encode(message))
        assert isinstance(found, Adopt | PlanChange)
        published.append(found)
    return published


def two_plans(replicas: int = 2) -> tuple[Plan, Plan]:
    cluster = with_guests(4, 1, replicas, 8 * replicas, per_node=8)
    return cluster.plans[1], cluster.plan(1)


@settings(max_examples=150, deadline=None)
@given(chains())
def test_a_base_and_its_change_make_the_plan(plans: Sequence[Plan]) -> None:
    history = PlanHistory()
    for plan, message in zip(plans, publish(plans), strict=True):
        assert isinstance(message, Adopt) == (plan is plans[0])
        assert history.add(message)
        assert not history.add(message)
        assert history.newest() == plan


@settings(max_examples=100, deadline=None)
@given(chains(), st.data())
def test_whoever_comes_late_gets_the_same_plans(plans: Sequence[Plan], data: st.DataObject) -> None:
    """From the whole plan on, whichever of the plans before it are deleted already."""
    oldest = data.draw(st.sampled_from(plans))
    messages = publish(plans)
    left = [
        m for m in messages if generation_of(m) >= oldest.generation or data.draw(st.booleans())
    ]
    shuffled: list[StoreMessage] = data.draw(st.permutations([*left, WholePlan(oldest)]))
    assert history_of(shuffled).newest() == plans[-1]
    found = rebuilt(WholePlan(oldest), left)
    kept = [plan for plan in plans if plan.generation >= oldest.generation]
    assert [found[plan.generation] for plan in kept] == kept
    assert all(found[plan.generation] == plan for plan in plans if plan.generation in found)
    assert list(found) == sorted(found)


def test_a_change_is_only_as_long_as_what_changes() -> None:
    sizes = []
    for replicas in (4, 256):
        before, after = two_plans(replicas)
        change = publication({1: before}, after)
        sizes.append((len(encode(change)), len(msgspec.msgpack.encode(Adopt(after)))))
    (few, whole_of_few), (many, whole_of_many) = sizes
    assert whole_of_many > 10 * whole_of_few
    # Every change names the snapshot server and the buddy of each node.
    assert many < few + 256 * 4


def test_a_change_without_its_base_is_refused() -> None:
    first, second = two_plans()
    change = difference(first, second)
    assert change is not None
    with pytest.raises(ValueError, match="Plan 2 changes plan 1, not plan 2"):
        changed(second, change)
    history = PlanHistory()
    history.add(change)
    with pytest.raises(ValueError, match="Plan 2 changes plan 1, which this process never"):
        history.newest()
    with pytest.raises(ValueError, match="Plan 2 changes plan 1, which is not in the store"):
        rebuilt(None, [change])
    late = structs.replace(change, generation=4, base=3)
    with pytest.raises(ValueError, match="Plan 4 changes plan 3, which is not in the store"):
        rebuilt(WholePlan(first), [change, late])


def test_another_base_of_the_same_generation_is_refused() -> None:
    first, second = two_plans()
    change = difference(first, second)
    assert change is not None
    member = first.placement[-1].member
    another = first.placement[-1]._replace(member=Member(member.device, 7))
    other = structs.replace(first, placement=(*first.placement[:-1], another))
    with pytest.raises(ValueError, match="a different base plan"):
        changed(other, change)
    with pytest.raises(ValueError, match="a different base plan"):
        changed(first, structs.replace(change, digest="0" * 64))


def test_a_field_added_to_the_decision_is_published_by_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Shown by the product's own text, with one more line in `Decision`."""
    package = tmp_path / "longer"
    package.mkdir()
    names = "plan", "plan_delta"
    for name in names:
        text = (PROTOCOL / f"{name}.py").read_text()
        text = text.replace("    redone: bool", "    budget: int\n    redone: bool")
        text = re.sub(rf"everstep.elastic.protocol.({'|'.join(names)}) ", r"longer.\1 ", text)
        (package / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    plan, plan_delta = map(importlib.import_module, ("longer.plan", "longer.plan_delta"))
    first, second = (plan.Plan(**structs.asdict(each), budget=7) for each in two_plans())
    change = plan_delta.difference(first, second)
    value = msgspec.msgpack.encode(change)
    assert len(value) == len(encode(publication({1: two_plans()[0]}, two_plans()[1]))) + 1
    found = plan_delta.changed(first, msgspec.msgpack.decode(value, type=plan_delta.PlanChange))
    assert (found.digest, found.budget) == (second.digest, 7)
    with pytest.raises(ValueError, match="a different base plan"):
        plan_delta.changed(first, structs.replace(change, budget=8))


@pytest.mark.parametrize("field", ["rows", "layouts", "shares"])
def test_a_change_that_lacks_a_part_is_refused(field: str) -> None:
    first, second = two_plans()
    change = difference(first, second)
    assert change is not None
    lacking = structs.replace(change, **{field: ()})
    assert lacking != change
    with pytest.raises(ValueError):
        changed(first, lacking)


def test_long_values_are_compressed() -> None:
    shape = job_shape(tensor=4, replicas=400, global_batch_size=800)
    plan = first_plan(shape)
    value = encode(Adopt(plan))
    assert len(value) < COMPRESS_BYTES < len(msgspec.msgpack.encode(Adopt(plan)))
    assert decode("job", key_of("job", Adopt(plan)), value) == Adopt(plan)
