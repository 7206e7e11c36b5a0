"""Changes to a script's command line. Pure, and it knows no flag by name.

A command line is read as a series of options. An option is a flag with the values that follow it,
as in ``--lr 1e-4`` and ``--lr=1e-4``, or an override in the form of Megatron Bridge's recipes, as
in ``optimizer.lr=1e-4``.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

_FLAG: Final = re.compile(r"(--?[A-Za-z][\w.-]*)(=|$)")
_OVERRIDE: Final = re.compile(r"\+*([A-Za-z_]\w*(\.\w+)*)=")


class _Option(NamedTuple):
    """`name` is empty for the words before the first flag."""

    name: str
    words: list[str]


def amended(arguments: Sequence[str], given: Sequence[str]) -> tuple[str, ...]:
    """The arguments, in which each `given` option takes the place of those of its name.

    Raises ValueError.
    """
    new = _options(given)
    if new and not new[0].name:
        raise ValueError(
            f"{new[0].words[0]} belongs to no flag; give each value after its flag, as in "
            "-- --lr 1e-4, and another script with --set script.path=FILE"
        )
    names, words = {option.name for option in new}, list[str]()
    for option in _options(arguments):
        if option.name not in names:
            words += option.words
            continue
        # In its place, as an override may also be the value of the flag before it.
        words += (word for each in new if each.name == option.name for word in each.words)
        new = [each for each in new if each.name != option.name]
    return (*words, *(word for option in new for word in option.words))


def differences(before: Sequence[str], after: Sequence[str]) -> Iterator[str]:
    """A line for each option that was added, removed or changed."""
    old, new = _values(before), _values(after)
    for name in old | new:
        if name not in old:
            yield f"{name} {new[name]}".strip() + " is added"
        elif name not in new:
            yield f"{name} {old[name]}".strip() + " is removed"
        elif old[name] != new[name]:
            yield f"{name or 'the first arguments'}: {old[name]} -> {new[name]}"


def _values(arguments: Sequence[str]) -> dict[str, str]:
    """The values of each option. Those of one that is given twice are joined."""
    found: dict[str, str] = {}
    for name, (first, *rest) in _options(arguments):
        inline = first.split("=", 1)[1:] if name else [first]
        values = shlex.join([*inline, *rest])
        found[name] = f"{found[name]}, {values}" if name in found else values
    return found


def _options(arguments: Sequence[str]) -> list[_Option]:
    options: list[_Option] = []
    for word in arguments:
        if begins := _FLAG.match(word) or _OVERRIDE.match(word):
            options.append(_Option(begins[1], [word]))
        elif options:
            options[-1].words.append(word)
        else:
            options.append(_Option("", [word]))
    return options
