"""Reads the loss curve from Megatron's output.

A line has the mean since the line before. Recent versions also print a launch's first iteration,
which then counts toward the next mean too, even with --log-interval 1.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from sys import intern
from typing import Final

import msgspec

from everstep.trainer.views.curves.curve import Curve, Reading, put_last

LONGEST_LINE: Final = 1 << 20
_ESCAPE: Final = re.compile(rb"\x1b\[[\d;?]*[A-Za-z]")
_NOISE: Final = bytes([*range(0x09), *range(0x0E, 0x20), *range(0x7F, 0x100)])
# Ranks may write into each other's lines, so a record can begin anywhere, and can be cut off.
_HEAD: Final = re.compile(rb"iteration +(\d{1,12})/ *\d+ \| consumed samples: +(\d{1,18}) \|")
_REST: Final = re.compile(
    rb"global batch size: +\d+ (\|.*?) number of skipped iterations: +(\d{1,12}) \|"
)
_LOSS: Final = re.compile(rb"\| ([^|:]+): (\d\.\d{6}E[+-]\d+|INF) (?=\|)")
_OF_MEGATRON: Final = re.compile(rb"using world size|-- arguments --|validation loss at")
_START: Final = b"[before the start of training step]"
_LOADED: Final = re.compile(rb"successfully loaded checkpoint from .* at iteration +(\d{1,12})")


class _Line(msgspec.Struct, frozen=True, gc=False):
    losses: dict[str, float]
    consumed: int
    skipped: int
    earlier: tuple[int, ...]
    """The iterations of the last two lines of its launch, the newer one first."""
    loaded: int | None
    """In a launch's first two lines, the iteration that it has loaded, if the log says so."""


def read_log(path: Path) -> Curve:
    """Return the curve of a log of any size. Raises ValueError if it has none, and OSError."""
    with path.open("rb") as file:
        if file.peek(2).startswith(b"\x1f\x8b"):
            raise ValueError(f"{path} is compressed. Pass `<(zcat FILE)` instead.")
        lines = _lines_in(iter(partial(file.readline, LONGEST_LINE), b""), path)
    names = dict.fromkeys(name for line in lines.values() for name in line.losses)
    if not names:
        raise ValueError(
            f"The iterations in {path} have no loss. Megatron prints none that is negative or NaN, "
            "or whose iteration was skipped. Pass the folder of --tensorboard-dir instead."
        )
    gaps = Counter(number - line.earlier[0] for number, line in lines.items() if line.earlier[1:])
    gaps = gaps or Counter(number for number, line in lines.items() if line.earlier)
    interval = max(gaps, key=lambda gap: (gaps[gap], gap), default=max(lines))
    readings = {number: _reading(number, line, interval) for number, line in lines.items()}
    return Curve(readings, tuple(names), interval, is_log=True)


def _lines_in(texts: Iterable[bytes], path: Path) -> dict[int, _Line]:
    lines: dict[int, _Line] = {}
    earlier: tuple[int, ...] = ()
    loaded = newest = None
    is_empty = True
    is_of_megatron = False
    for text in texts:
        is_empty = False
        is_of_megatron = is_of_megatron or (not lines and bool(_OF_MEGATRON.search(text)))
        if _START in text:
            earlier = ()
            newest = None
        if b"iteration" not in text:
            continue
        clean = _ESCAPE.sub(b"", text).translate(None, _NOISE)
        if load := _LOADED.search(clean):
            loaded = int(load[1])
        for head in _HEAD.finditer(clean):
            of_next = clean.find(b"consumed samples", head.end())
            rest = _REST.search(clean, head.end(), len(clean) if of_next < 0 else of_next)
            # A launcher may show a line twice, as with `tee` into the file that has its output.
            if rest is None or (record := clean[head.start() : rest.end()]) == newest:
                continue
            newest = record
            number = int(head[1])
            if earlier and number <= earlier[0]:
                earlier = ()
            losses = {intern(name.decode()): float(it) for name, it in _LOSS.findall(rest[1])}
            put_last(lines, number, _Line(losses, int(head[2]), int(rest[2]), earlier, loaded))
            loaded = None if earlier else loaded
            earlier = number, *earlier[:1]
    if not lines:
        raise ValueError(_why_no_iterations(path, is_empty=is_empty, is_of_megatron=is_of_megatron))
    return lines


def _reading(number: int, line: _Line, interval: int) -> Reading:
    """Add to a line where its mean begins."""
    usual = max(1, number - interval + 1)
    firsts: tuple[int, ...]
    guesses: tuple[int, ...] = ()
    match line.earlier:
        case [] if line.loaded is not None and line.loaded < number:
            firsts = (line.loaded + 1,)
            guesses = (number, usual)
        case [] if interval == 1 or number % interval:
            firsts = (number,)
        case []:
            # The log may be the tail of a longer one, or of a version that waits for an interval.
            firsts = ()
            guesses = (number, usual)
        case [last] if last + 1 >= usual and line.loaded in (None, last - 1):
            # Only a recent version prints a line between two intervals.
            firsts = (last,) if last % interval else (last, last + 1)
            guesses = (last + 1,)
        case [last, *before] if last + 1 >= usual or before == [2 * last - number]:
            firsts = (last + 1,)
            # A filtered log does not show that a launch has begun with the last line.
            guesses = (last,)
        case _:
            # Lines are missing, because they were damaged or their iterations were left out.
            firsts = ()
            guesses = (usual, line.earlier[0] + 1, line.earlier[0])
    return Reading(line.losses, firsts, line.consumed, line.skipped, guesses)


def _why_no_iterations(path: Path, *, is_empty: bool, is_of_megatron: bool) -> str:
    if is_empty:
        return f"{path} is empty, so there is nothing to compare."
    if is_of_megatron:
        return (
            f"{path} is Megatron's output, but has no iteration. Only the last rank prints them, "
            "so pass the output of the last node. Otherwise the job has ended before its first one."
        )
    return (
        f"{path} has none of Megatron's lines such as `iteration 10/ 500 | consumed samples: ...`. "
        "Pass the standard output of the last node, a TensorBoard folder or a run directory."
    )
