"""Recovery under every interleaving that a seed can think of, with the real decisions.

CI plays 200 seeds, ``make chaos`` 2,000. EVERSTEP_SIM_SEEDS sets another number,
EVERSTEP_SIM_SEED plays one alone. Half of the jobs may have guests.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence

import pytest
from clock import Violation
from guest_world import GuestWorld
from random_faults import Kind, SimFault
from seed_count import SEEDS
from world import Ended, World

from everstep.elastic.agent.registration import Dropped, Registration
from everstep.elastic.leader.term import Term

HALVES = range(2)
"""Parts of the seeds that can be played side by side."""


def world_of(seed: int, *, sets_clocks: bool = True) -> World:
    kind = GuestWorld if seed // 2 % 2 else World
    return kind(seed, sets_clocks=sets_clocks)


def seeds(half: int) -> Sequence[int]:
    """The seeds to play: one, if a person asks for it."""
    chosen = os.environ.get("EVERSTEP_SIM_SEED")
    mine = range(half, SEEDS, len(HALVES))
    return mine if chosen is None else [int(chosen)][half:]


@pytest.fixture(autouse=True)
def few_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plans are deleted as early as may be: in a run there are hardly ever 32."""
    monkeypatch.setattr("everstep.elastic.protocol.plan_history.KEPT_PLANS", 2)


@pytest.mark.parametrize("half", HALVES)
def test_all_invariants_hold_for_all_seeds(half: int) -> None:
    ended: list[Ended] = []
    with_guests = 0
    for world in map(world_of, seeds(half)):
        ended.append(world.run())
        with_guests += any(plan.guests for plan in world.oracle.plans.values())
    if len(ended) < 100:
        return
    # The seeds must exercise recovery, and often a recovery that succeeds.
    outcomes = Counter(each.outcome for each in ended)
    assert outcomes["completed"] > 0.4 * len(ended), outcomes
    assert outcomes["halted"] and outcomes["saved"], outcomes
    assert sum(each.generations for each in ended) > 2 * len(ended)
    assert sum(each.leaders for each in ended) > 1.3 * len(ended)
    assert with_guests > 0.25 * len(ended)


def test_steps_that_a_node_trained_without_its_lease_are_logged(monkeypatch) -> None:
    def play() -> Ended:
        world = World(185)
        world.injector._faults = [SimFault("voted", 3, Kind.AGENT_CUT, 2, 0.0, 5.0)]
        # The injector would mostly spare a job's only node.
        world.injector._pick = lambda agents, _: agents[0]
        return world.run()

    async def learn_of_drop(_: object) -> None:
        """Otherwise the reports mostly reach the store while the agent tries to return."""
        raise Dropped

    monkeypatch.setattr(Registration, "_restore", learn_of_drop)
    assert play().outcome == "completed"

    async def report_nothing(*_: object) -> None:
        pass

    monkeypatch.setattr("everstep.elastic.agent.life.Life.report_last_steps", report_nothing)
    with pytest.raises(Violation, match="the files have the steps"):
        play()


def decisions(world: World) -> list[tuple[float, str, str]]:
    """The log up to the job's end, without the lines about wall clocks."""
    lines = [(at, text, repr(arguments)) for at, text, arguments in world.clock.lines]
    end = next(n for n, (_, _, arguments) in enumerate(lines) if "'finish'" in arguments)
    return [
        line for line in lines[:end] if "wall clock" not in line[1] and "wall_clock" not in line[2]
    ]


def test_wall_clocks_that_are_set_change_no_decision(monkeypatch: pytest.MonkeyPatch) -> None:
    async def note_always(term: Term) -> int:
        """Mostly it is noted how far the files are written only if they have new lines. Those about
        wall clocks would change when that is, and so when other messages arrive."""
        revision = await note(term)
        term._noted = -1
        return revision

    note = Term._note_position
    monkeypatch.setattr(Term, "_note_position", note_always)
    monkeypatch.setattr("everstep.elastic.leader.term.POSITION_SECONDS", 0.0)
    noted = 0
    for seed in range(0, min(SEEDS, 400), 10):
        world, calm = world_of(seed), world_of(seed, sets_clocks=False)
        world.run(), calm.run()
        assert decisions(world) == decisions(calm), f"seed {seed}"
        noted += sum("wall_clock_set" in repr(arguments) for _, _, arguments in world.clock.lines)
    assert noted > 0


@pytest.mark.parametrize("seed", [8, 10, 13])
def test_a_seed_tells_the_same_story_twice(seed: int) -> None:
    first, second = world_of(seed), world_of(seed)
    assert first.run() == second.run()
    assert [at for at, _, _ in first.clock.lines] == [at for at, _, _ in second.clock.lines]
    assert len(first.clock.lines) > 10
