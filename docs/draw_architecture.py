"""Draws docs/architecture.svg: one box for each package, and arrows for the imports between them.

grimp finds the imports, and the contract "pure" in pyproject.toml names the pure packages. An arrow
is omitted if other arrows imply it. Only positions and captions are written here, so a new package
needs one more entry in `BOXES`.

  python docs/draw_architecture.py      # rewrites it, and the index of docs/architecture.md
"""

from __future__ import annotations

import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import NamedTuple
from xml.sax.saxutils import escape

import grimp

from everstep.trainer.views.svg import rect, text

ROOT = Path(__file__).resolve().parents[1]
PICTURE = ROOT / "docs" / "architecture.svg"
PAGE = PICTURE.with_suffix(".md")
INDEX = "## All modules\n"
DETAIL = "trainer.features"
"""The package whose folders get a panel of their own."""
LEFT_OUT = ("everstep.__main__",)

STYLE = """
text { font-family: system-ui, -apple-system, "Segoe UI", Roboto, sans-serif; font-size: 13px; }
.ink { fill: #1f2328; } .dim { fill: #59636e; }
.title { font-size: 21px; font-weight: 600; } .heading { font-size: 15px; font-weight: 600; }
.small { font-size: 11px; } .tiny { font-size: 9px; } .middle { text-anchor: middle; }
.canvas { fill: #ffffff; } .card { fill: #f6f8fa; stroke: #d1d9e0; }
.level { stroke: #59636e; stroke-dasharray: 3 3; }
.hatch { stroke: #b3261e; stroke-width: 1.5; opacity: 0.5; }
.empty { fill: url(#hatch); stroke: #b3261e; stroke-dasharray: 4 3; }
.arrow { fill: none; opacity: 0.75; } .head { fill: #59636e; }
.pure { fill: #dafbe1; stroke: #4ac26b; } .partly { fill: #ffffff; stroke: #4ac26b; }
.shell { fill: #ffffff; stroke: #afb8c1; } .link { fill: none; stroke: #59636e; opacity: 0.8; }
.wide { fill: none; stroke: #59636e; stroke-width: 3; }
@media (prefers-color-scheme: dark) {
.ink { fill: #e6edf3; } .dim { fill: #9198a1; }
.canvas { fill: #0d1117; } .card { fill: #161b22; stroke: #3d444d; }
.level { stroke: #9198a1; } .hatch { stroke: #ff8a80; } .empty { stroke: #ff8a80; }
.head { fill: #9198a1; }
.pure { fill: #12361f; stroke: #2ea043; } .partly { fill: #0d1117; stroke: #2ea043; }
.shell { fill: #0d1117; stroke: #656c76; } .link { stroke: #9198a1; } .wide { stroke: #9198a1; }
}
"""

DEFINITIONS = """<defs>
<pattern id="hatch" width="8" height="8" patternUnits="userSpaceOnUse" \
patternTransform="rotate(45)"><line class="hatch" x1="0" y1="0" x2="0" y2="8"/></pattern>
<marker id="head" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="9" markerHeight="9" \
markerUnits="userSpaceOnUse" orient="auto"><path class="head" d="M0 0 L8 4 L0 8 Z"/></marker>
</defs>"""


def document(title: str, width: float, height: float, body: Iterable[str]) -> str:
    """Return a complete SVG file of `width` x `height` pixels."""
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width:g} {height:g}" '
            f'width="{width:g}" height="{height:g}" role="img">',
            f"<title>{escape(title)}</title>",
            f"<style>{STYLE}</style>",
            DEFINITIONS,
            f'<rect class="canvas" width="{width:g}" height="{height:g}"/>',
            *body,
            "</svg>\n",
        ]
    )


class Box(NamedTuple):
    """The column and row of a package within its panel, and its caption."""

    column: float
    row: float
    caption: str


BOXES: Mapping[str, Box] = {
    "trainer.cli": Box(2, 0, "commands"),
    "trainer.tools": Box(0.8, 1, "weights, data, self-tests"),
    "trainer.operations": Box(2, 1, "scale, chaos, profile"),
    "trainer.inspection": Box(3.2, 1, "checks of a script"),
    "trainer.launch": Box(2, 2, "preparing a run"),
    "trainer.views": Box(0, 4, "status, reports"),
    "trainer.worker": Box(2, 3, "starts and kills ranks"),
    "trainer.burn_in": Box(1, 5, "GPU tests"),
    "trainer.rank": Box(2.6, 4, "process, plan, steps"),
    "trainer.adapter": Box(2.6, 5, "the order of the hooks"),
    "trainer.features": Box(2.6, 6, "see the last panel"),
    "trainer.votes": Box(3.8, 7, "committing a step"),
    "trainer.hooks": Box(2.6, 7, "hooking Megatron"),
    "trainer.base": Box(3.2, 8, "assignment, errors"),
    "trainer.model": Box(1, 7, "a job's shape"),
    "trainer.script": Box(1.6, 8, "user scripts"),
    "trainer.config": Box(2.4, 9, "a run's settings"),
    "elastic.allocation": Box(1.6, 0, "Slurm, torchrun"),
    "elastic.launch": Box(1.6, 1, "a run's processes"),
    "elastic.metrics": Box(1.6, 2, "Prometheus"),
    "elastic.leader": Box(0.9, 3, "leader election"),
    "elastic.agent": Box(2.3, 3, "a node's processes"),
    "elastic.worker": Box(3.7, 3, "a worker's runtime"),
    "elastic.run_files": Box(0.5, 4, "journal, steps"),
    "elastic.controller": Box(0.5, 5, "phases, events"),
    "elastic.planning": Box(0, 6, "the next plan"),
    "elastic.store": Box(1.05, 6, "memory or etcd"),
    "elastic.rendezvous": Box(3.05, 6, "group addresses"),
    "elastic.faults": Box(4, 6, "injected failures"),
    "elastic.snapshots": Box(2.05, 6, "state in host memory"),
    "elastic.protocol": Box(0, 7, "messages, plans"),
    "elastic.config": Box(1.2, 7, "cluster, deadlines"),
    "elastic.checkpoint": Box(0.9, 8, "checkpoint files"),
    "elastic.wire": Box(3.4, 9, "requests over TCP"),
    "elastic.linux": Box(0.9, 9, "system calls"),
    "health.probes": Box(0, 0, "NVML, kernel log"),
    "health": Box(0, 1, "hangs, failures"),
    "ntp.padded": Box(1.45, 0, "padding, send/recv splits"),
    "ntp.common": Box(0.9, 1, "torch and NCCL helpers"),
    "ntp.layout": Box(2, 1, "ranges, layouts"),
    f"{DETAIL}.exits": Box(1.4, 0, "the end of a script"),
    f"{DETAIL}.checkpoints": Box(2.6, 0, "saves and loads"),
    f"{DETAIL}.steps": Box(2, 1, "Megatron's loop"),
    f"{DETAIL}.reduced_tp": Box(0.8, 1, "replicas that lost GPUs"),
    f"{DETAIL}.numerics": Box(1.4, 2, "NaNs, spikes, SDC"),
    f"{DETAIL}.inputs": Box(2.6, 2, "flags, data, world"),
    f"{DETAIL}.fewer_replicas": Box(2, 3, "shrinking a job"),
    f"{DETAIL}.warm_up": Box(3.2, 3, "warm spares"),
    f"{DETAIL}.snapshots": Box(2, 4, "state in host memory"),
    f"{DETAIL}.hangs": Box(2, 5, "hangs, stragglers"),
    f"{DETAIL}.metrics": Box(1.4, 6, "TensorBoard, W&B"),
    f"{DETAIL}.in_place": Box(2.6, 6, "recovery in place"),
}


class Panel(NamedTuple):
    """The rectangle of a package. `arrow_x` is where the arrow from the panel above enters."""

    x: float
    y: float
    width: float
    height: float
    arrow_x: float


WIDTH, MARGIN, GAP = 960, 16, 38
BOX_WIDTH, BOX_HEIGHT, COLUMN, ROW = 148, 44, 186, 72
PADDING, TITLE = 18, 40
MAX_NAMES = 7
"""The most package names to print next to an arrow between panels."""


def _height(rows: float) -> float:
    return TITLE + (rows - 1) * ROW + BOX_HEIGHT + PADDING


_FULL = WIDTH - 2 * MARGIN
_TOP = 84
_MIDDLE = _TOP + _height(10) + GAP
_BOTTOM = _MIDDLE + _height(10) + GAP
_HEALTH = BOX_WIDTH + 2 * PADDING
PANELS = {
    "trainer": Panel(MARGIN, _TOP, _FULL, _height(10), 40),
    "elastic": Panel(MARGIN, _MIDDLE, _FULL, _height(10), 40),
    "health": Panel(MARGIN, _BOTTOM, _HEALTH, _height(2), 40),
    "ntp": Panel(MARGIN + _HEALTH + 12, _BOTTOM, _FULL - _HEALTH - 12, _height(2), 540),
    DETAIL: Panel(MARGIN, _BOTTOM + _height(2) + GAP, _FULL, _height(7), 40),
}
HEIGHT = PANELS[DETAIL].y + PANELS[DETAIL].height + MARGIN

Imports = Mapping[str, set[str]]
"""The packages that each package imports."""


def drawing() -> str:
    """Return the picture as SVG. Raises ValueError if `BOXES` does not match the packages."""
    graph = grimp.build_graph("everstep", cache_dir=None)
    files = defaultdict(list)
    shown = {it for it in graph.modules if not any(_is_within(it, each) for each in LEFT_OUT)}
    for module in sorted(shown):
        if not (ROOT / "src" / module.replace(".", "/")).is_dir():
            files[_box(module)].append(module)
            if folder := _box_in_detail(module):
                files[folder].append(module)
    if files.keys() != BOXES.keys():
        raise ValueError(
            f"packages without an entry in BOXES: {sorted(files.keys() - BOXES.keys())}; "
            f"entries without a package: {sorted(BOXES.keys() - files.keys())}"
        )
    imports: dict[str, set[str]] = {box: set() for box in files}
    for box, modules in files.items():
        box_of = _box_in_detail if _panel_of(box) == DETAIL else _box
        for module in modules:
            imports[box] |= {*map(box_of, graph.find_modules_directly_imported_by(module))}
        imports[box] = (imports[box] & BOXES.keys()) - {box}
    return document("The packages of everstep", WIDTH, HEIGHT, _body(files, imports))


def _body(files: Mapping[str, Sequence[str]], imports: Imports) -> Iterator[str]:
    yield text(MARGIN, 34, "The packages of everstep", "title ink")
    yield text(MARGIN, 58, "An arrow is an import. Arrows implied by others are omitted.", "dim")
    yield from _legend()
    for package, panel in PANELS.items():
        yield rect(*panel[:4], 'rx="8" class="card"')
        yield text(panel.x + PADDING, panel.y + 26, package, "heading ink")
    for box, modules in files.items():
        marked = list(map(_is_pure, modules))
        x, y = _corner(box)
        kind = "pure" if all(marked) else "partly" if any(marked) else "shell"
        yield rect(x, y, BOX_WIDTH, BOX_HEIGHT, f'rx="6" class="{kind}"')
        yield text(x + BOX_WIDTH / 2, y + 19, box.rpartition(".")[2], "ink middle heading")
        yield text(x + BOX_WIDTH / 2, y + 35, BOXES[box].caption, "dim middle small")
    for package in PANELS:
        inside = {
            box: {other for other in imports[box] if _panel_of(other) == package}
            for box in imports
            if _panel_of(box) == package
        }
        yield from _arrows(_without_implied(inside))
    between: dict[str, set[str]] = {package: set() for package in PANELS}
    for box, others in imports.items():
        between[_panel_of(box)] |= {*map(_panel_of, others)} - {_panel_of(box)}
    for package, others in _without_implied(between).items():
        for other in sorted(others):
            yield from _package_arrow(package, other, imports)


def _legend() -> Iterator[str]:
    x = WIDTH - MARGIN - 280
    for kind, y, words in (
        ("pure", 22, "pure: no torch, clock, threads or I/O"),
        ("partly", 42, "some of its files are pure"),
        ("shell", 62, "uses processes, sockets or tensors"),
    ):
        yield rect(x, y - 11, 22, 14, f'rx="3" class="{kind}"')
        yield text(x + 32, y, words, "dim")


def _box(module: str) -> str:
    """Return the package, at most two levels deep, that contains a module."""
    parts = module.removeprefix("everstep.").split(".")
    is_folder = len(parts) == 2 and (ROOT / parts[0] / parts[1]).is_dir()
    return ".".join(parts[:2]) if len(parts) > 2 or is_folder else parts[0]


def _box_in_detail(module: str) -> str:
    """Return the folder of `DETAIL` that contains a module, or "" if none does."""
    folder, _, rest = module.partition(f"{DETAIL}.")[2].partition(".")
    return f"{DETAIL}.{folder}" if rest else ""


def _panel_of(box: str) -> str:
    return box.rpartition(".")[0] or box


def _is_pure(module: str) -> bool:
    """Return whether the contract covers the module and excuses none of its imports."""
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
    """Return the imports without those that a longer path implies. The graph has no cycles."""

    def reachable(box: str) -> set[str]:
        return set().union(*({other} | reachable(other) for other in imports[box]))

    return {
        box: {o for o in others if not any(o in reachable(via) for via in others - {o})}
        for box, others in imports.items()
    }


def _corner(box: str) -> tuple[float, float]:
    panel, place = PANELS[_panel_of(box)], BOXES[box]
    return panel.x + PADDING + place.column * COLUMN, panel.y + TITLE + place.row * ROW


def _arrows(imports: Imports) -> Iterator[str]:
    """Yield the arrows within a panel, spread over the sides of the boxes."""

    def spread(box: str, others: Iterable[str]) -> dict[str, float]:
        """Return how far each arrow is from the middle of the side of `box`."""
        ordered = sorted(others, key=lambda other: (_corner(other)[0], other))
        step = min(26.0, BOX_WIDTH / (len(ordered) + 1))
        return {o: (i - (len(ordered) - 1) / 2) * step for i, o in enumerate(ordered)}

    for box, others in imports.items():
        leaving = spread(box, others)
        for other in sorted(others):
            entering = spread(other, (r for r in imports if other in imports[r]))
            (x0, y0), (x1, y1) = _corner(box), _corner(other)
            x0, y0 = x0 + BOX_WIDTH / 2 + leaving[other], y0 + BOX_HEIGHT
            x1 += BOX_WIDTH / 2 + entering[box]
            bend = f"C{x0:.1f} {(y0 + y1) / 2:.1f} {x1:.1f} {(y0 + y1) / 2:.1f}"
            yield (
                f'<path class="link" d="M{x0:.1f} {y0:.1f} {bend} {x1:.1f} {y1:.1f}" '
                'marker-end="url(#head)"/>'
            )


def _package_arrow(package: str, other: str, imports: Imports) -> Iterator[str]:
    """Yield an arrow between panels, labelled with the importing and the imported packages."""
    crossing = [
        (box, target)
        for box, targets in imports.items()
        for target in targets
        if (_panel_of(box), _panel_of(target)) == (package, other)
    ]
    ends = [_names(boxes) for boxes in zip(*crossing, strict=True)]
    x, y = PANELS[other].arrow_x, PANELS[other].y
    yield f'<path class="wide" d="M{x:.1f} {y - GAP:.1f} V{y - 7:.1f}"/>'
    yield f'<path class="head" d="M{x - 7:.1f} {y - 11:.1f} H{x + 7:.1f} L{x:.1f} {y - 1:.1f} Z"/>'
    yield text(x + 14, y - GAP / 2 - 2, ends[0], "dim small")
    yield text(x + 14, y - GAP / 2 + 11, f"\N{RIGHTWARDS ARROW} {ends[1]}", "dim small")


def _names(boxes: Iterable[str]) -> str:
    names = sorted({box.rpartition(".")[2] for box in boxes})
    return ", ".join(names) if len(names) <= MAX_NAMES else f"{len(names)} packages"


def page() -> str:
    """Return the architecture page, whose last section lists the modules of each folder."""
    rows = [
        f"| `{it.parent.relative_to(ROOT)}` | {', '.join(names)} |"
        for package in ("trainer", "elastic", "health", "ntp")
        for it in sorted((ROOT / package).rglob("__init__.py"), key=lambda it: it.parent)
        if (names := sorted(module.stem for module in it.parent.glob("[!_]*.py")))
    ]
    written = PAGE.read_text(encoding="utf-8").partition(INDEX)[0]
    note = "<!-- Generated by `python docs/draw_architecture.py`. -->"
    return "\n".join(
        [written + INDEX, note, "", "| Folder | Modules |", "| --- | --- |", *rows, ""]
    )


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    PICTURE.write_text(drawing(), encoding="utf-8")
