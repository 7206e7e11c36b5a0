"""Fingerprints that identify the data of each training stage, wherever its files are stored."""

from __future__ import annotations

from collections.abc import Iterable

from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.marks import open_marks
from everstep.trainer.data.token_file import open_tokens
from everstep.trainer.own_loop.data.corpus import load_corpus


def fingerprints(config: RunConfig, paths: Iterable[str]) -> dict[str, str]:
    """Return the fingerprint of each data set or text by its path. Raises ValueError if missing."""
    data = config.data
    if data.kind == "megatron":
        return {path: _of_data_set(path) for path in paths}
    return {
        path: load_corpus("text", path, seq_length=1, verbatim=data.verbatim).fingerprint
        for path in paths
    }


def _of_data_set(prefix: str) -> str:
    file = open_tokens(prefix)
    marks = open_marks(file)
    return file.fingerprint if marks is None else f"{file.fingerprint} {marks.data.digest}"
