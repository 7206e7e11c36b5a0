"""Tells whether a file holds only what the script has registered, so that a snapshot has it too."""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final
from zipfile import is_zipfile

import torch

from everstep.trainer.script.registered_state import registered

SAMPLES: Final = 64
"""Two tensors count as equal if they agree in their shape and in about so many elements."""
MAX_JSON_BYTES: Final = 1 << 24
_FILLERS: Final = re.compile(
    r"iter(ation)?|step|rank|[dempt]p|state|dict|latest|saved|ckpt|checkpoints?|pth?"
)

Value = tuple[str, Hashable]
"""A scalar with its key, or a tensor's samples."""


def is_named_after(name: str, registered_names: Iterable[str]) -> bool:
    """Return whether a key, or any part of a path, is a registered name with the usual fillers."""
    parts = [_words(Path(part).stem) for part in name.split("/")]
    return any(words and words in parts for words in map(_words, registered_names))


def _words(text: str) -> list[str]:
    return [word for word in re.findall(r"[a-z]+", text.lower()) if not _FILLERS.fullmatch(word)]


def registered_values() -> set[Value]:
    """Return the present values of all registered objects. All ranks must call this."""
    found = set[Value]()
    for stateful in registered.values():
        # torchrun would not have asked for this state, and the next snapshot reports the error.
        with suppress(Exception):
            found.update(_values(stateful.state_dict()))
    # A file may have a bare value, without its key.
    return found | {("", value) for _, value in found}


def holds_only(path: Path, known: set[Value], iteration: int) -> bool:
    """Return whether a file of `torch.save` or JSON has only `known` values and `iteration`."""
    try:
        if is_zipfile(path):
            content = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
        else:
            with path.open("rb") as file:
                content = json.loads(file.read(MAX_JSON_BYTES))
        found = set(_values(content))
    except Exception:  # The file may have any format, or still be growing.
        return False
    labels = {(key, iteration) for key in ("iteration", "iter", "step")}
    return found <= known or (bool(found & known) and found - known <= labels)


def _values(state: object, key: str = "") -> Iterator[Value]:
    if isinstance(state, torch.Tensor):
        flat = state.detach().flatten()
        samples = flat[:: 1 + len(flat) // SAMPLES].tolist()
        yield "", repr((state.shape, samples))
    elif isinstance(state, Mapping):
        for name, value in state.items():
            yield from _values(value, str(name))
    elif isinstance(state, list | tuple | set | deque):
        for value in state:
            yield from _values(value, key)
    elif isinstance(state, int | float | str | None):
        yield key, state
    else:
        yield key, object()
