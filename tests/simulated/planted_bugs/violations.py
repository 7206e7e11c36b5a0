"""Runs the simulation with successive seeds until one violates an invariant."""

from __future__ import annotations

import re
from dataclasses import replace

from clock import Violation
from random_faults import Kind, SimFault
from world import World

SEEDS = 2000


def first_violation(since: int = 0, seeds: int = SEEDS, world: type[World] = World) -> list[str]:
    """What the first failing seed violates, its story, and how to play it again.

    To save time, the search for a rare bug starts at `since`, near a seed that is known to show it.
    """
    for seed in range(since, since + seeds):
        try:
            world(seed).run()
        except Violation as violation:
            print(f"found by seed {seed}: {str(violation).splitlines()[0]}")
            return str(violation).splitlines()
    raise AssertionError(f"{seeds} seeds did not find it")


def assert_found(monkeypatch, pattern: str, *having: Kind, world_of=World) -> None:
    """Play seeds until one breaks the invariant that `pattern` matches, and passes without the bug.

    To save time on a rare bug, only the seeds are played that have drawn the faults in `having`.
    """
    for seed in range(SEEDS):
        if not (world := world_of(seed)).injector.has(*having):
            continue
        try:
            world.run()
        except Violation as violation:
            found = str(violation).splitlines()[0]
            print(f"seed {seed}: {found}")
            if re.search(pattern, found):
                monkeypatch.undo()
                world_of(seed).run()
                return
    raise AssertionError(f"{SEEDS} seeds did not find it")


def first_violation_with(
    monkeypatch, *faults: SimFault, kind: type[World] = World, since: int = 0
) -> str:
    """Find a rare bug in runs with only these faults, and check that the run passes without it."""
    seeds = []

    def world_of(seed: int) -> World:
        seeds.append(seed)
        world = kind(seed)
        world.injector._faults = [replace(fault) for fault in faults]
        return world

    found = first_violation(since, seeds=100, world=world_of)[0]
    monkeypatch.undo()
    world_of(seeds[-1]).run()
    return found
