"""Plans as changes to the ones before them: whatever happened, the readers get the same plan."""

from __future__ import annotations

import importlib
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from builders import answer, devices_of, job_shape
from clusters import Cluster, start
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from everstep.elastic.planning.job_shape import SplitBatchBy
from everstep.elastic.planning.situation import Answers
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
from everstep.trainer.own_loop.planning.planner import plan_generation
from everstep.trainer.own_loop.planning.session import Session

PROTOCOL = Path(__file__).parents[4] / "elastic" / "protocol"
GRIDS = ((2, 1, 2), (3, 1, 3), (4, 1, 2), (2, 2, 3), (1, 2, 3))
"""Tensor-parallel degree, pipeline stages and replicas."""


def interrupted(cluster: Cluster) -> Plan | None:
    """The next plan where the newest was never adopted, so that its source's layout is used."""
    situation, source = cluster.situation(), cluster.history[cluster.plan.source_generation]
    answers = Answers(
        answer(situation.generation, member, place.slot_ref, Session(5), source.generation)
        for place, member in source.placement
        if cluster.workers.get(member.device) == member
    )
    plan = plan_generation(cluster.shape, replace(situation, answers=answers))
    return plan if isinstance(plan, Plan) else None


@st.composite
def chains(draw: st.DrawFn) -> Sequence[Plan]:
    """The plans of a run with losses and returns, some of them interrupted."""
    tensor, stages, replicas = draw(st.sampled_from(GRIDS))
    shape = job_shape(
        tensor=tensor,
        stages=stages,
        replicas=replicas,
        global_batch_size=draw(st.integers(replicas, 20)),
        split_batch_by=draw(st.sampled_from((SplitBatchBy.EQUAL, SplitBatchBy.DEGREE))),
    )
    cluster = start(shape, draw(st.sampled_from((1, 2, 4))), draw(st.integers(0, 2)))
    for _ in range(draw(st.integers(1, 6))):
        some = st.sets(st.sampled_from(cluster.devices), max_size=3)
        lost = draw(some)
        returned = draw(some) - cluster.workers.keys()
        after = cluster.without(lost).back(*sorted(returned - lost))
        if draw(st.booleans()) and after.plan.source_generation:
            plan = interrupted(after)
        else:
            found = after.next_plan()
            plan = found if isinstance(found, Plan) else None
        if plan is None:
            continue
        cluster = replace(after, history={**after.history, plan.generation: plan})
    return list(cluster.history.values())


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


def two_plans() -> tuple[Plan, Plan]:
    before = start(job_shape(tensor=4))
    return before.plan, before.without([before.devices[1]]).advance().plan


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
    for replicas in (4, 64):
        shape = job_shape(tensor=4, replicas=replicas, global_batch_size=8 * replicas)
        before = start(shape)
        after = before.without([before.devices[1]]).advance()
        change = publication(before.history, after.plan)
        sizes.append((len(encode(change)), len(msgspec.msgpack.encode(Adopt(after.plan)))))
    (few, whole_of_few), (many, whole_of_many) = sizes
    assert whole_of_many > 10 * whole_of_few
    # A reduced replica does less, and all others share that.
    assert many < few + 64 * 4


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
    names = "plan", "megatron_plan", "frozen_plan", "frozen_plan_delta", "plan_delta"
    for name in names:
        text = (PROTOCOL / f"{name}.py").read_text()
        text = text.replace("    redone: bool", "    budget: int\n    redone: bool")
        text = re.sub(rf"everstep.elastic.protocol.({'|'.join(names)}) ", r"longer.\1 ", text)
        (package / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    plan, plan_delta = map(importlib.import_module, ("longer.frozen_plan", "longer.plan_delta"))
    first, second = (plan.OwnLoopPlan(**structs.asdict(each), budget=7) for each in two_plans())
    change = plan_delta.difference(first, second)
    value = msgspec.msgpack.encode(change)
    assert len(value) == len(encode(publication({1: two_plans()[0]}, two_plans()[1]))) + 1
    found = plan_delta.changed(first, msgspec.msgpack.decode(value, type=plan_delta.PlanChange))
    assert (found.digest, found.budget) == (second.digest, 7)
    with pytest.raises(ValueError, match="a different base plan"):
        plan_delta.changed(first, structs.replace(change, budget=8))


@pytest.mark.parametrize("field", ["rows", "layouts", "shares", "rebuilt"])
def test_a_change_that_lacks_a_part_is_refused(field: str) -> None:
    first, second = two_plans()
    change = difference(first, second)
    assert change is not None
    if field == "rebuilt":
        lacking = structs.replace(change, of_loop=structs.replace(change.of_loop, rebuilt=()))
    else:
        lacking = structs.replace(change, **{field: ()})
    assert lacking != change
    with pytest.raises(ValueError):
        changed(first, lacking)


def test_a_plan_whose_source_the_base_does_not_know_is_published_whole() -> None:
    shape = job_shape(tensor=4, replicas=3)
    plans = [start(shape)]
    for device in devices_of(shape, 8)[:3]:
        plans.append(plans[-1].without([device]).advance())
    first, *_, third, fourth = (cluster.plan for cluster in plans)
    odd = structs.replace(fourth, source_generation=1, source_layout=first.layout)
    assert third.source_generation == 2 and difference(third, odd) is None
    assert publication({3: third}, odd) == Adopt(odd)


def test_long_values_are_compressed() -> None:
    shape = job_shape(tensor=4, replicas=100, global_batch_size=400)
    plan = start(shape).plan
    value = encode(Adopt(plan))
    assert len(value) < COMPRESS_BYTES < len(msgspec.msgpack.encode(Adopt(plan)))
    assert decode("job", key_of("job", Adopt(plan)), value) == Adopt(plan)
