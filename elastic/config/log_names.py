"""Finds the options that only name a script's logs, caches and experiment.

A shell script may work them out anew on each node and at each start, often from the clock. Commands
that differ only in them train alike. Switches and intervals of logging are not among them, because
these decide which collectives a rank calls.

Every rank gets its own node's values, as under torchrun. If a recovery moves the last rank to
another node, TensorBoard's curves thus continue in that node's folder. Folders that may hold
checkpoints, such as --output-dir, must be equal on all nodes.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from everstep.elastic.config.command_line import field_name, option_name

_LOG_NAME: Final = re.compile(
    r"""
    (tensorboard|tb|wandb|mlflow|comet|swanlab|aim|neptune|clearml|one_logger|app_tag)_(\w+_)?
        (dir|logdir|path|name|id|project|entity|workspace|experiment|group|tags|notes|version)
    | ((config|torch|pytorch|nsys|memory|rl|train|error|structured)_)?
        (logs?|logging|logger|profile|profiler|profiling)_?
        (output_|save_)?(dir|folder|path|file|filename|name)
    | trace_(dir|folder) | memory_snapshot_path
    | (run|exp|experiment|job)_(name|id) | timestamp | data_cache_path | path_to_cache
    """,
    re.VERBOSE | re.IGNORECASE,
)
_SHELL_OPTION: Final = re.compile(r"-[elux]*c")
_SHELL_WORD: Final = re.compile(r"""(?:"[^"]*"|'[^']*'|[^\s;|&])+|[;|&\n]""")
_REDIRECTION: Final = re.compile(r"((?:\s[12&]?>>?|\btee(?: -a)? )) *[^\s;|&]+")


class _Part(NamedTuple):
    """An option that names a log, with its value, or else any one word and no `log_option`."""

    log_option: str
    words: tuple[str, ...]


def is_log_name(option: str) -> bool:
    """Return whether a flag, an override of Bridge or a parsed field only names a log."""
    return option == "hydra.run.dir" or _LOG_NAME.fullmatch(field_name(option)) is not None


def log_names(arguments: Sequence[str]) -> dict[str, str]:
    """Return the value of each option that names a log."""
    parts = (part for part in _parts(arguments) if part.log_option)
    return {option: "=".join(words).partition("=")[2] for option, words in parts}


def without_log_names(arguments: Sequence[str]) -> list[str]:
    """Return the words that may decide the training. They are for comparing, not for running."""
    kept: list[str] = []
    for option, words in _parts(arguments):
        if option:
            continue
        if kept and _SHELL_OPTION.fullmatch(kept[-1]):
            kept += without_log_names(_SHELL_WORD.findall(_REDIRECTION.sub(r"\1", words[0])))
        else:
            kept += words
    return kept


def train_alike(one: Sequence[str], other: Sequence[str]) -> bool:
    """Return whether two command lines of a script differ at most in the names of logs."""
    return without_log_names(one) == without_log_names(other)


def renamed_logs(before: Sequence[str], after: Sequence[str]) -> tuple[str, ...]:
    """Return the options that name a log, and were added, removed or changed."""
    old = log_names(before)
    new = log_names(after)
    return tuple(option for option in old | new if old.get(option) != new.get(option))


def with_log_names(
    arguments: Sequence[str], source: Sequence[str], options: Collection[str]
) -> list[str]:
    """Return `arguments` with these `options` as `source` has them, or lacks them."""
    new = {option: words for option, words in _parts(source) if option in options}
    result: list[str] = []
    for option, words in _parts(arguments):
        result += new.pop(option, ()) if option in options else words
    return result + [word for words in new.values() for word in words]


def _parts(arguments: Sequence[str]) -> Iterator[_Part]:
    left = list(reversed(arguments))
    while left:
        word = left.pop()
        option = option_name(word)
        if not is_log_name(option):
            yield _Part("", (word,))
        elif "=" in word or not left or left[-1].startswith("--"):
            yield _Part(option, (word,))
        else:
            # The value may look like an override, and any further word may be a positional one.
            yield _Part(option, (word, left.pop()))
