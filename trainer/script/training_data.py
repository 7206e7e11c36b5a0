"""Describes a command's data, other files and initial weights by what the files hold.

A file that cannot be read may be any, as when the script has yet to stage it, or when a controller
runs on a host without it.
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

from everstep.elastic.checkpoint.megatron_tracker import folder_of, latest_iteration
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.config.command_line import differences, field_name, last_values
from everstep.trainer.config.megatron import LoadConfig

SAMPLED_BYTES: Final = 4096
BLOCK_BYTES: Final = 1 << 20
MOST_BLOCKS: Final = 8
TOKENIZER_FLAGS: Final = ("tokenizer_model", "vocab_file", "merge_file")
_OF_TOKENIZER: Final = ("*token*", "vocab.*", "merges.txt", "chat_template.*")
_WORD: Final = re.compile(r"""[^\s,\[\]()"']+""")


def fingerprint(prefix: str) -> str:
    """Describe the tokens of one of Megatron's data sets, or return "" if they are unreadable."""
    return _sampled(Path(f"{prefix}.bin"))


def _sampled(path: Path, *, in_middle: bool = False) -> str:
    """Describe a file by its size and a sample, or return "" if it is unreadable."""
    with suppress(OSError), path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(size // 2 if in_middle else 0)
        return f"{size} bytes with checksum {zlib.crc32(file.read(SAMPLED_BYTES)):08x}"
    return ""


def initial_weights(load: LoadConfig) -> str:
    """Describe the checkpoint that --load or --pretrained-checkpoint offers, or return ""."""
    for folder in filter(None, (load.folder, load.pretrained)):
        with suppress(OSError):
            if (latest := latest_iteration(folder)) is not None:
                iteration = load.step or latest
                chosen = folder_of(folder, iteration) if iteration else path_of(folder, "release")
                shards = [*chosen.glob("*.distcp"), *chosen.glob("mp_rank_*/model_*.pt")]
                # All shards of a model begin alike, whatever its weights.
                return _sampled(min(shards), in_middle=True) if shards else ""
    return ""


def checksum(value: str, option: str) -> str:
    """Describe the file that a value names, by samples if it is large, or return "".

    No folder is read but a tokenizer's, since any other may be huge or hold the job's outputs.
    """
    total = 0
    with suppress(OSError):
        paths = [Path(value)]
        if option in TOKENIZER_FLAGS and paths[0].is_dir():
            paths = sorted(path for name in _OF_TOKENIZER for path in Path(value).glob(name))
        for path in filter(Path.is_file, paths):
            with path.open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                step = max(BLOCK_BYTES, -(-size // MOST_BLOCKS))
                total += size if step > BLOCK_BYTES else 0
                for start in range(0, size, step):
                    total = zlib.crc32(os.pread(file.fileno(), BLOCK_BYTES, start), total)
        return f"{total:08x}" if total else ""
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
    """Return whether two results of `training_data` are known to differ."""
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
    return normalized(word) or fingerprint(word) or _sampled(Path(word))


def normalized(word: str) -> str:
    """Return one spelling of a number, or "" for any other word."""
    with suppress(ValueError):
        return f"{float(word):.15g}"
    return ""
