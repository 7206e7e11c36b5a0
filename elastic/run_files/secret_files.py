"""Keeps the secrets of a job's command, as in `env HF_TOKEN=...`, out of the run's shared files.

The settings and the journal get a placeholder, and each secret a file that only its user can read.
Whoever reads those for a start puts the secrets back. A teammate who resumes the run has the secret
in the command or the environment, and the placeholder's digest shows whether it is the same.
All of notify.command counts as one secret.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, TypeVar, cast

from msgspec import Struct, structs

from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.requests import (
    UpdateAppliedEntry,
    UpdateCheckedEntry,
    UpdateRequestedEntry,
)
from everstep.elastic.run_files.redaction import (
    BEARER,
    SHORTEST_SECRET,
    USER_IN_URL,
    notify_command_in,
    secrets_of_command,
    secrets_of_environment,
)

Data = TypeVar("Data")
PREFIX = "secret-"
PLACEHOLDER = re.compile(rf"\[({PREFIX}[0-9a-f]{{12}})\]")
WITH_COMMANDS = RestartEntry, UpdateRequestedEntry, UpdateCheckedEntry, UpdateAppliedEntry
"""The journal entries that quote the job's command."""


def secrets_in(data: object) -> set[str]:
    """Return the secrets of all commands in settings or in a journal entry."""
    found: set[str] = set()

    def note(words: list[str]) -> list[str]:
        found.update(secrets_of_command(words))
        for word in words:
            found.update(USER_IN_URL.findall(word), BEARER.findall(word))
        return words

    _with_commands(data, note)
    if isinstance(data, Mapping) and (command := notify_command_in("notify", data.get("notify"))):
        found.add(command)
    return {it for it in found if len(it) >= SHORTEST_SECRET and not PLACEHOLDER.search(it)}


def files_of(secrets: Iterable[str]) -> dict[str, bytes]:
    """Return the content of each secret's file, by name."""
    return {f"{_name(secret)}.{os.getuid()}": os.fsencode(secret) for secret in secrets}


def concealed(data: Data, secrets: Iterable[str]) -> Data:
    """Return `data` with a placeholder for each of the `secrets` in its commands."""
    longest_first = sorted(secrets, key=lambda secret: (-len(secret), secret))
    if not longest_first:
        return data
    pattern = re.compile("|".join(map(re.escape, longest_first)))
    return _replaced(data, pattern, lambda secret: f"[{_name(secret[0])}]")


def revealed(data: Data, run_dir: Path) -> Data:
    """Return `data` with the secrets that this user has. The other placeholders stay."""

    def secret_of(placeholder: re.Match[str]) -> str:
        for path in run_dir.glob(f"{placeholder[1]}.*[0-9]"):
            with suppress(PermissionError, FileNotFoundError):
                secret = os.fsdecode(path.read_bytes())
                # Whoever may add or rename a file here must not choose what this stands for.
                if _name(secret) == placeholder[1]:
                    return secret
        own = secrets_in(sys.argv) | secrets_of_environment()
        return next((secret for secret in own if _name(secret) == placeholder[1]), placeholder[0])

    return _replaced(data, PLACEHOLDER, secret_of)


def placeholder_of(command: str | None) -> str | None:
    """Return a notify.command as the run's shared files have it."""
    return concealed([command], secrets_in({"notify": {"command": command}}))[0]


def revealed_command(command: str, run_dir: Path) -> str | None:
    """Return a notify.command in place of its placeholder, or None if this user lacks it."""
    (found,) = revealed([command], run_dir)
    return None if PLACEHOLDER.fullmatch(found) else found


@cache
def _name(secret: str) -> str:
    # A password is short enough to be guessed from a fast digest.
    digest = hashlib.pbkdf2_hmac("sha256", os.fsencode(secret), b"everstep", 100_000)
    return PREFIX + digest.hex()[:12]


def _replaced(data: Data, old: re.Pattern[str], new: Callable[[re.Match[str]], str]) -> Data:
    return cast(Data, _with_commands(data, lambda words: [old.sub(new, word) for word in words]))


def _with_commands(data: Any, change: Callable[[list[str]], list[str]]) -> Any:
    """Return a copy of `data` in which `change` has replaced each list of words."""
    if isinstance(data, Struct):
        return structs.replace(data, **_with_commands(structs.asdict(data), change))
    if isinstance(data, Mapping):
        changed = {key: _with_commands(value, change) for key, value in data.items()}
        if command := notify_command_in("notify", data.get("notify")):
            changed["notify"]["command"] = change([command])[0]
        return changed
    if type(data) not in (list, tuple):
        return data
    if all(isinstance(item, str) for item in data):
        return type(data)(change(list(data)))
    return type(data)(_with_commands(item, change) for item in data)
