"""What a start needs from the user's settings before it can read and check its job."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.store.job_address import trust
from everstep.trainer.config.file import ConfigError, overridden
from everstep.trainer.launch.reading.job_file import JobFile
from everstep.trainer.script import code_archive

T = TypeVar("T")


def given_settings(overrides: Sequence[str], file: Path | None = None) -> Mapping[str, Any]:
    """Return the unvalidated settings by section. Their errors are reported with the job's."""
    with suppress(ConfigError):
        # A pipe can be read only once.
        if file is not None and file.is_file():
            return JobFile.read(file, overrides).settings
        return overridden(overrides)
    return {}


def retry_seconds(given: Mapping[str, Any]) -> float:
    """Return for how long a start retries its storage."""
    match given:
        case {"checkpoint": {"timeout_seconds": int(seconds) | float(seconds)}}:
            return seconds
    return CheckpointConfig().timeout_seconds


def trust_store(given: Mapping[str, Any]) -> None:
    """Let this process ask the running job's etcd, if that is the user's and has a password."""
    with suppress(ValueError):
        trust(StoreConfig.model_validate(given.get("store", {})))


def read_with_code(watch: StartWatch, read: Callable[[], T]) -> T:
    """Read a job through an outage, and keep no copy of its code that a failed try has made."""
    had_code = code_archive.ARCHIVE in os.environ

    def read_afresh() -> T:
        if not had_code:
            code_archive.release()
        return read()

    def read_twice_if_it_hangs() -> T:
        # A read that has run out of time would cost the job its hooks.
        hangs = watch.hangs
        try:
            job = read_afresh()
        except ValueError:
            if watch.hangs == hangs:
                raise
        return job if watch.hangs == hangs else read_afresh()

    return watch.read(read_twice_if_it_hangs)
