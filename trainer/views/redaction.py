"""Keeps secrets out of what users pass on: a run's report and status, and a GPU check's results."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, TypeVar, cast

from msgspec import Struct, structs

Data = TypeVar("Data")
SECRET_NAME = re.compile(
    r"TOKEN(?!IZER)|SECRET|PASS|_PWD|CREDENTIAL|KEY|AUTH(?!OR)|COOKIE|WEBHOOK|_DSN|_PAT$|JWT"
    r"|AUTHORIZATION|SIGNATURE|^SIG$",
    re.I,
)
OF_TRAINING = re.compile(
    r"TOKEN(S|IZ|_(DISPATCH|DROP|ID|INDEX|LEN))|TIKTOKEN"
    r"|(?<![A-Z])(PER|BOS|EO[DS]|PAD|IMAGE|FIM_[A-Z]+)_TOKEN"
    r"|(JSON|INPUT|LABEL|TEXT)_KEY|KEY_(VALUE|LAYER|PREFIX)",
    re.I,
)
"""The parts of a name that only look as if it had a secret."""
NAMED_VALUE = re.compile(
    r"""(?<![\w.-]) (?=
        (-[\w.-]+ | [\w.-]+(?=["']?[=:]))  # Only a flag is followed by a mere space.
        (?:["']?[=:]\ * | \ +)
        ("[^"]*" | '[^']*' | (?:(?:Bearer|Basic|Token)\ )?[^\s,;&}]+)
    )""",
    re.VERBOSE,
)
"""A name and its value within one argument, such as JSON, a URL or a shell's command line."""
SHORTEST_SECRET = 6
"""Shorter values are switches such as `1` or `false`, whose removal would garble the logs."""
USER_IN_URL = re.compile(r"(?<=://)[^/\s]+(?=@)")
REDACTED = "[redacted]"


def secrets_of_environment() -> set[str]:
    """Return the values of this process's secret variables."""
    return {value for name, value in os.environ.items() if _names_secret(name)}


def secrets_of_command(arguments: Sequence[str]) -> set[str]:
    """Return the values that a command line gives under the name of a secret."""
    return {
        value
        for name, value in _named_values(arguments)
        if _names_secret(name) and not value.startswith("--")
    }


def secrets_of_config(config: Mapping[str, Any]) -> set[str]:
    """Return the secrets in the command of a run's stored configuration."""
    return secrets_of_command(config.get("script", {}).get("arguments", ()))


def _names_secret(name: str) -> bool:
    return bool(SECRET_NAME.search(OF_TRAINING.sub("", name.replace("-", "_"))))


def _named_values(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    flag = ""
    for word in map(str, arguments):
        yield flag, word
        if assignment := re.fullmatch(r"([\w.+-]+)=(.*)", word, re.S):
            yield assignment[1], assignment[2]
            flag = ""
        elif word.startswith("-"):
            flag = word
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
