"""Keeps secrets out of what users pass on: a run's report and status, and a GPU check's results."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from typing import Any, TypeVar, cast

from msgspec import Struct, structs

Data = TypeVar("Data")
SECRET_NAME = re.compile(
    r"TOKEN(?!IZER)|SECRET|PASS|_PWD|CREDENTIAL|KEY|AUTH(?!OR)|COOKIE|WEBHOOK|_DSN|_PAT$|JWT"
    r"|AUTHORIZATION",
    re.I,
)
OF_TRAINING = re.compile(
    r"TOKEN(S|IZ|_(DISPATCH|DROP|ID|LEN))|(TIK|(PER|BOS|EO[DS]|PAD|FIM_[A-Z]+)_)TOKEN"
    r"|JSON_KEY|KEY_(VALUE|LAYER)",
    re.I,
)
"""The parts of a flag's name that only look as if it had a secret."""
NAMED_VALUE = re.compile(
    r"""(?<![\w.-])(?=([\w.-]+)(?:["']?[=:] *| +)("[^"]*"|'[^']*'|(?:Bearer )?[^\s,;&}]+))"""
)
"""A name and its value within one argument, such as JSON, a URL or a shell's command line."""
SHORTEST_SECRET = 6
"""Shorter values are switches such as `1` or `false`, whose removal would garble the logs."""
USER_IN_URL = re.compile(r"(?<=://)[^/\s]+(?=@)")
REDACTED = "[redacted]"


def secrets_of_environment() -> set[str]:
    """Return the values of this process's secret variables."""
    return {value for name, value in os.environ.items() if SECRET_NAME.search(name)}


def secrets_of_command(arguments: Sequence[str]) -> set[str]:
    """Return the values that a command line gives under the name of a secret."""
    return {
        value
        for name, value in _named_values(arguments)
        if SECRET_NAME.search(OF_TRAINING.sub("", name.replace("-", "_")))
        and not value.startswith("--")
    }


def _named_values(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    for word, following in pairwise([*map(str, arguments), "--"]):
        if assignment := re.fullmatch(r"([\w.+-]+)=(.*)", word, re.S):
            yield assignment[1], assignment[2]
        elif word.startswith("-"):
            yield word, following
        yield from ((name, value.strip("\"'")) for name, value in NAMED_VALUE.findall(word))


def without_secrets(data: Data, secrets: Collection[str]) -> Data:
    """Return a copy of `data` whose strings have neither `secrets` nor passwords in URLs."""
    # The end of a log may have only some lines of a private key.
    lines = {line for it in secrets for line in it.splitlines() if len(line) >= SHORTEST_SECRET}
    return cast(Data, _redacted(data, sorted(lines, key=len, reverse=True)))


def _redacted(data: Any, secrets: list[str]) -> Any:
    if isinstance(data, Struct):
        return structs.replace(data, **_redacted(structs.asdict(data), secrets))
    if isinstance(data, dict):
        return {key: _redacted(value, secrets) for key, value in data.items()}
    if type(data) in (list, tuple):
        return type(data)(_redacted(item, secrets) for item in data)
    if type(data) is str:
        for secret in secrets:
            data = data.replace(secret, REDACTED)
        return USER_IN_URL.sub(REDACTED, data)
    return data
