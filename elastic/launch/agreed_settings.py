"""Decides which of a job's settings its nodes must agree on, and words their differences."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from operator import eq
from typing import Any, Final

from everstep.elastic.config.command_line import differences
from everstep.elastic.config.differences import differing
from everstep.elastic.config.log_names import without_log_names
from everstep.elastic.run_files.redaction import REDACTED, redacted, secrets_of_config

MAX_CHARACTERS: Final = 200
_PROFILERS_AND_BINDERS: Final = ("nsys", "ncu", "numactl", "taskset")
_NEXT_COMMAND: Final = re.compile(r"\w+=.*|.*\.(sh|py)|(.*/)?(env|bash|sh)")


def agreed(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the workers' settings without what each node may choose for itself."""
    script = dict(config.get("script", {}))
    script["arguments"] = without_log_names(script.get("arguments", ()))
    script["wrapper"] = _of_wrapper(script.get("wrapper", ()))
    return {**config, "script": script}


def _of_wrapper(words: Sequence[str]) -> list[str]:
    """Leave out the options of profilers and binders, which are the node's own."""
    kept = []
    is_own_option = False
    for word in words:
        if not is_own_option or _NEXT_COMMAND.fullmatch(word):
            kept.append(word)
            is_own_option = word.rpartition("/")[2] in _PROFILERS_AND_BINDERS
    return without_log_names(kept)


def agreed_in(payload: str) -> dict[str, Any]:
    """Return the agreed settings in the payload of a `RunSpec`."""
    return agreed(json.loads(payload))


def public(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings without their secrets, or those of this process."""
    return redacted(settings, secrets_of_config(settings))


def describe_differences(
    one: str, its_settings: dict[str, Any], other: str, others_settings: dict[str, Any]
) -> list[str]:
    """Return a line for each flag or setting in which two holders of unequal settings differ."""
    first = public(its_settings)
    second = public(others_settings)
    lines = [
        f"{name}: {one} has {_shown(a, b)}, but {other} has {_shown(b, a)}"
        for name, a, b in _differences(first, second)
    ]
    if lines:
        return lines
    options = differences((), first["script"]["arguments"])
    hidden = [option.name for option in options if REDACTED in str(option.new)]
    return [f"{' or '.join(hidden) or 'A setting'}: {one} has another secret than {other}"]


def _differences(one: dict[str, Any], other: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    """Yield the flags first, because most settings only follow from them."""
    settings = dict(differing(one, other))
    words, other_words = settings.pop("script.arguments", ((), ()))
    flags = list(differences(words, other_words))
    for name, value, other_value in flags:
        yield name or "The first arguments", _of_flag(value), _of_flag(other_value)
    if words != other_words and not flags:
        yield "The order or spelling of the arguments", " ".join(words), " ".join(other_words)
    for name, (setting, other_setting) in settings.items():
        yield name, str(setting), str(other_setting)


def _of_flag(value: str | None) -> str:
    return "no such option" if value is None else value or "this switch"


def _shown(value: str, other: str) -> str:
    """Shorten a long value, such as a blend, to where it begins to differ from the `other`."""
    if max(len(value), len(other)) <= MAX_CHARACTERS:
        return value
    common: int = sum(takewhile(bool, map(eq, value, other)))
    start = max(0, common - MAX_CHARACTERS // 2)
    end = start + MAX_CHARACTERS
    before = "..." if start else ""
    after = "..." if end < len(value) else ""
    return before + value[start:end] + after
