"""Describes the data that a command trains on by what its files hold, wherever these are.

An edit within a --data-args-path or --per-split-data-args-path file counts too, except where
controllers start on their own, as in the Helm chart.
"""

from __future__ import annotations

import json
import os
import re
import zlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final

from everstep.elastic.config.command_line import differences, field_name, last_values

SAMPLED_BYTES: Final = 4096
_WORD: Final = re.compile(r"""[^\s,\[\]()"']+""")


def fingerprint(prefix: str) -> str:
    """Describe the tokens of one of Megatron's data sets, or return "" if they are unreadable."""
    with suppress(OSError), Path(f"{prefix}.bin").open("rb") as file:
        checksum = zlib.crc32(file.read(SAMPLED_BYTES))
        return f"{file.seek(0, os.SEEK_END)} bytes with checksum {checksum:08x}"
    return ""


def training_data(arguments: Sequence[str]) -> list[str]:
    """Return the weights and fingerprints of the command's blend, or [] if it is unknown."""
    try:
        words = _WORD.findall(" ".join(_blends(arguments)))
    except (OSError, ValueError, KeyError, TypeError):
        return []
    # A blend may have thousands of files, on storage with a long latency.
    with ThreadPoolExecutor() as pool:
        return list(pool.map(_described, words))


def is_other_data(before: Sequence[str], now: Sequence[str]) -> bool:
    """Return whether two results of `training_data` are known to differ.

    An unreadable data set may be any, as when the script has yet to stage it.
    """
    if len(before) != len(now):
        return bool(before and now)
    return any(old and new and old != new for old, new in zip(before, now, strict=True))


def _blends(arguments: Sequence[str]) -> Iterator[str]:
    for option in differences((), arguments):
        values = last_values(arguments, option.name)
        match field_name(option.name), values:
            case "data_path" | "train_data_path" | "blend", _:
                yield from values
            case "data_args_path", [file, *_]:
                yield Path(file).read_text()
            case "per_split_data_args_path", [file, *_]:
                yield str(json.loads(Path(file).read_text())["train"])
            case _:
                pass


def _described(word: str) -> str:
    try:
        return f"{float(word):.15g}"
    except ValueError:
        return fingerprint(word)
