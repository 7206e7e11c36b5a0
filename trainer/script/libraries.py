"""Identifies the installed code on which the hooks depend, and which a code snapshot lacks."""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

from xxhash import xxh3_64

WORKER_FOLDERS: Final = ("worker", "rank", "adapter", "features", "votes", "hooks", "base")
"""The folders of `trainer` with the code of a worker, its ranks and their hooks."""


@cache
def libraries_digest() -> str:
    """Return a digest that changes with everstep, or with the version of Megatron or torch."""
    digest = xxh3_64()
    for package in "everstep", "megatron-core", "megatron-bridge", "torch":
        with suppress(PackageNotFoundError):
            digest.update(f"{package} {version(package)}".encode())
    # A fix that is installed from a checkout keeps everstep's version.
    folders = (Path(__file__).parents[1] / name for name in (*WORKER_FOLDERS, "inspection"))
    for path in sorted(path for folder in folders for path in folder.rglob("*.py")):
        with suppress(OSError):
            digest.update(path.read_bytes())
    return digest.hexdigest()
