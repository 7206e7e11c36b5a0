"""Draws docs/architecture.svg: the rooms of the code, and which of them import which.

Arrows and purity come from the code: imports as grimp finds them, pure rooms as the contract "pure"
in pyproject.toml names them. An arrow that follows from others is left out: if a imports b and b
imports c, no arrow leads from a to c. Only the places of the rooms and their captions are written
here, so a new room is one more entry of `ROOMS`; without it, `drawing` raises ValueError.

    python docs/draw_architecture.py      # rewrites docs/architecture.svg
"""

from __future__ import annotations

import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import NamedTuple

import grimp

from everstep.trainer.views.svg import document, rect, text

ROOT = Path(__file__).resolve().parents[1]
PICTURE = ROOT / "docs" / "architecture.svg"


class Room(NamedTuple):
    """Where a room is drawn in its package's panel, in columns and rows, and what it is about."""

    column: float
    row: float
    caption: str


ROOMS: Mapping[str, Room] = {
    "trainer.cli": Room(0.9, 0, "commands, live view"),
    "trainer.inspection": Room(2.7, 0, "checks of a model"),
    "trainer.launch": Room(0.4, 1, "preparing a run"),
    "trainer.step": Room(1.8, 1, "one training step"),
    "trainer.megatron_loop": Room(3.2, 1, "Megatron's own loop"),
    "trainer.rerun": Room(0.4, 2, "wrong numbers"),
    "trainer.weights": Room(1.8, 2, "weights in and out"),
    "trainer.burn_in": Room(3.2, 2, "checks of a device"),
    "trainer.checkpoint": Room(1.8, 3, "state in files"),
    "trainer.process": Room(3.2, 3, "GPU and errors"),
    "trainer.model": Room(1.8, 4, "providers, description"),
    "trainer.script": Room(1.8, 5, "scripts of users"),
    "trainer.data": Room(1.8, 6, "corpus, samples"),
    "trainer.config": Room(1.1, 7, "a run's settings"),
    "elastic.allocation": Room(1.6, 0, "Slurm, torchrun"),
    "elastic.launch": Room(1.6, 1, "a run's processes"),
    "elastic.metrics": Room(1.6, 2, "pages of figures"),
    "elastic.leader": Room(0.9, 3, "election, one term"),
    "elastic.agent": Room(2.3, 3, "a node's processes"),
    "elastic.worker": Room(3.7, 3, "inside the process"),
    "elastic.run_files": Room(0.5, 4, "journal, steps"),
    "elastic.controller": Room(0.5, 5, "phases, events"),
    "elastic.simulation": Room(1.5, 5, "weeks of failures"),
    "elastic.planning": Room(0, 6, "the next plan"),
    "elastic.store": Room(1.8, 6, "memory or etcd"),
    "elastic.rendezvous": Room(2.9, 6, "group addresses"),
    "elastic.faults": Room(4, 6, "injected failures"),
    "elastic.snapshots": Room(3.7, 7, "state in host memory"),
    "elastic.protocol": Room(0, 7, "messages, plans"),
    "elastic.config": Room(1.5, 7, "cluster, deadlines"),
    "elastic.checkpoint": Room(2.4, 8, "files of saved state"),
    "elastic.wire": Room(2.9, 9, "requests over TCP"),
    "elastic.linux": Room(0.9, 9, "system calls"),
    "health.probes": Room(0, 0, "readers of signals"),
    "health": Room(0, 1, "hangs, failures"),
    "ntp.sync": Room(0, 0, "gradients"),
    "ntp.reshard": Room(0, 1, "moves of shards"),
    "ntp.model": Room(0.98, 0.5, "uneven layers"),
    "ntp.comm": Room(1.96, 0.5, "process groups"),
    "ntp.layout": Room(2.94, 0.5, "who owns what"),
}


class Panel(NamedTuple):
    """A package's rectangle. `across`: its arrows run to the right, not downwards. `arrow_x`:
    where the arrow from the package above enters."""

    x: float
    y: float
    width: float
    height: float
    across: bool
    arrow_x: float


WIDTH, MARGIN, GAP = 960, 16, 38
BOX_WIDTH, BOX_HEIGHT, COLUMN, ROW = 148, 44, 186, 72
PADDING, TITLE = 18, 40
MOST_NAMES = 7
"""Beside an arrow between packages."""


def _height(rows: float) -> float:
    return TITLE + (rows - 1) * ROW + BOX_HEIGHT + PADDING


_FULL = WIDTH - 2 * MARGIN
_TOP = 84
_MIDDLE = _TOP + _height(8) + GAP
_BOTTOM = _MIDDLE + _height(10) + GAP
_HEALTH = BOX_WIDTH + 2 * PADDING
PANELS = {
    "trainer": Panel(MARGIN, _TOP, _FULL, _height(8), False, 40),
    "elastic": Panel(MARGIN, _MIDDLE, _FULL, _height(10), False, 40),
    "health": Panel(MARGIN, _BOTTOM, _HEALTH, _height(2), False, 40),
    "ntp": Panel(MARGIN + _HEALTH + 12, _BOTTOM, _FULL - _HEALTH - 12, _height(2), True, 540),
}
HEIGHT = _BOTTOM + _height(2) + MARGIN

STYLE = """<style>
.pure { fill: #dafbe1; stroke: #4ac26b; } .partly { fill: #ffffff; stroke: #4ac26b; }
.shell { fill: #ffffff; stroke: #afb8c1; } .link { fill: none; stroke: #59636e; opacity: 0.8; }
.wide { fill: none; stroke: #59636e; stroke-width: 3; }
@media (prefers-color-scheme: dark) {
.pure { fill: #12361f; stroke: #2ea043; } .partly { fill: #0d1117; stroke: #2ea043; }
.shell { fill: #0d1117; stroke: #656c76; } .link { stroke: #9198a1; } .wide { stroke: #9198a1; }
}
</style>"""

Imports = Mapping[str, set[str]]
"""The rooms that each room imports."""


def drawing() -> str:
    """The picture as a file's text. Raises ValueError for a room that has no place, or is gone."""
    graph = grimp.build_graph("everstep", cache_dir=None)
    files = defaultdict(list)
    for module in sorted(graph.modules - {"everstep.__main__"}):
        if not (ROOT / "src" / module.replace(".", "/")).is_dir():
            files[_room(module)].append(module)
    if files.keys() != ROOMS.keys():
        raise ValueError(
            f"rooms without an entry in ROOMS: {sorted(files.keys() - ROOMS.keys())}; "
            f"entries without a room: {sorted(ROOMS.keys() - files.keys())}"
        )
    imports: dict[str, set[str]] = {room: set() for room in files}
    for room, modules in files.items():
        for module in modules:
            imports[room] |= {*map(_room, graph.find_modules_directly_imported_by(module))}
        imports[room] = (imports[room] & ROOMS.keys()) - {room}
    return document("The rooms of everstep", WIDTH, HEIGHT, _body(files, imports))


def _body(files: Mapping[str, Sequence[str]], imports: Imports) -> Iterator[str]:
    yield STYLE
    yield text(MARGIN, 34, "The rooms of everstep", "title ink")
    yield text(
        MARGIN, 58, "An arrow is an import; those that follow from others are left out.", "dim"
    )
    yield from _legend()
    for package, panel in PANELS.items():
        yield rect(*panel[:4], 'rx="8" class="card"')
        yield text(panel.x + PADDING, panel.y + 26, package, "heading ink")
    for room, modules in files.items():
        marked = list(map(_is_pure, modules))
        x, y = _corner(room)
        kind = "pure" if all(marked) else "partly" if any(marked) else "shell"
        yield rect(x, y, BOX_WIDTH, BOX_HEIGHT, f'rx="6" class="{kind}"')
        yield text(x + BOX_WIDTH / 2, y + 19, room.rpartition(".")[2], "ink middle heading")
        yield text(x + BOX_WIDTH / 2, y + 35, ROOMS[room].caption, "dim middle small")
    for package, panel in PANELS.items():
        inside = {
            room: {other for other in imports[room] if _package(other) == package}
            for room in imports
            if _package(room) == package
        }
        yield from _arrows(_without_implied(inside), panel.across)
    between: dict[str, set[str]] = {package: set() for package in PANELS}
    for room, others in imports.items():
        between[_package(room)] |= {*map(_package, others)} - {_package(room)}
    for package, others in _without_implied(between).items():
        for other in sorted(others):
            yield from _package_arrow(package, other, imports)


def _legend() -> Iterator[str]:
    x = WIDTH - MARGIN - 280
    for kind, y, words in (
        ("pure", 22, "pure: no torch, clock, threads or I/O"),
        ("partly", 42, "some of its files are pure"),
        ("shell", 62, "performs: processes, sockets, tensors"),
    ):
        yield rect(x, y - 11, 22, 14, f'rx="3" class="{kind}"')
        yield text(x + 32, y, words, "dim")


def _room(module: str) -> str:
    """The folder that a module is in, one floor below its package; a package's own floor is one."""
    parts = module.removeprefix("everstep.").split(".")
    is_folder = len(parts) == 2 and (ROOT / parts[0] / parts[1]).is_dir()
    return ".".join(parts[:2]) if len(parts) > 2 or is_folder else parts[0]


def _package(room: str) -> str:
    return room.partition(".")[0]


def _is_pure(module: str) -> bool:
    """Whether the contract names the module or its room, and excuses no import of it."""
    contract = _pure_contract()
    excused = {each.partition(" -> ")[0] for each in contract["ignore_imports"]}
    patterns = contract["source_modules"]
    return module not in excused and any(_is_within(module, each) for each in patterns)


@cache
def _pure_contract() -> dict[str, list[str]]:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    contracts = settings["tool"]["importlinter"]["contracts"]
    return next(contract for contract in contracts if contract["id"] == "pure")


def _is_within(module: str, pattern: str) -> bool:
    return fnmatchcase(module, pattern) or fnmatchcase(module, f"{pattern}.*")


def _without_implied(imports: Imports) -> dict[str, set[str]]:
    """The same without imports that lead where a longer way leads too. There are no circles."""

    def behind(room: str) -> set[str]:
        return set().union(*({other} | behind(other) for other in imports[room]))

    return {
        room: {o for o in others if not any(o in behind(via) for via in others - {o})}
        for room, others in imports.items()
    }


def _corner(room: str) -> tuple[float, float]:
    panel, place = PANELS[_package(room)], ROOMS[room]
    return panel.x + PADDING + place.column * COLUMN, panel.y + TITLE + place.row * ROW


def _arrows(imports: Imports, across: bool) -> Iterator[str]:
    """Curves from side to side; those at one side of a box are spread over it."""
    along = 1 if across else 0

    def spread(room: str, others: Iterable[str], size: float) -> dict[str, float]:
        """How far from the middle of the side of `room` the arrow to each other room is."""
        ordered = sorted(others, key=lambda other: (_corner(other)[along], other))
        step = min(26.0, size / (len(ordered) + 1))
        return {o: (i - (len(ordered) - 1) / 2) * step for i, o in enumerate(ordered)}

    size = BOX_HEIGHT if across else BOX_WIDTH
    for room, others in imports.items():
        leaving = spread(room, others, size)
        for other in sorted(others):
            entering = spread(other, (r for r in imports if other in imports[r]), size)
            (x0, y0), (x1, y1) = _corner(room), _corner(other)
            if across:
                x0, y0 = x0 + BOX_WIDTH, y0 + BOX_HEIGHT / 2 + leaving[other]
                y1 += BOX_HEIGHT / 2 + entering[room]
                bend = f"C{(x0 + x1) / 2:.1f} {y0:.1f} {(x0 + x1) / 2:.1f} {y1:.1f}"
            else:
                x0, y0 = x0 + BOX_WIDTH / 2 + leaving[other], y0 + BOX_HEIGHT
                x1 += BOX_WIDTH / 2 + entering[room]
                bend = f"C{x0:.1f} {(y0 + y1) / 2:.1f} {x1:.1f} {(y0 + y1) / 2:.1f}"
            yield (
                f'<path class="link" d="M{x0:.1f} {y0:.1f} {bend} {x1:.1f} {y1:.1f}" '
                'marker-end="url(#head)"/>'
            )


def _package_arrow(package: str, other: str, imports: Imports) -> Iterator[str]:
    """An arrow from panel to panel, with the rooms that import and those that are imported."""
    crossing = [
        (room, target)
        for room, targets in imports.items()
        for target in targets
        if (_package(room), _package(target)) == (package, other)
    ]
    ends = [_names(rooms) for rooms in zip(*crossing, strict=True)]
    x, y = PANELS[other].arrow_x, PANELS[other].y
    yield f'<path class="wide" d="M{x:.1f} {y - GAP:.1f} V{y - 7:.1f}"/>'
    yield f'<path class="head" d="M{x - 7:.1f} {y - 11:.1f} H{x + 7:.1f} L{x:.1f} {y - 1:.1f} Z"/>'
    yield text(x + 14, y - GAP / 2 - 2, ends[0], "dim small")
    yield text(x + 14, y - GAP / 2 + 11, f"\N{RIGHTWARDS ARROW} {ends[1]}", "dim small")


def _names(rooms: Iterable[str]) -> str:
    names = sorted({room.rpartition(".")[2] for room in rooms})
    return ", ".join(names) if len(names) <= MOST_NAMES else f"{len(names)} rooms"


if __name__ == "__main__":
    PICTURE.write_text(drawing(), encoding="utf-8")
