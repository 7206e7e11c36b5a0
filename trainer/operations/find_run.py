"""Finds the run directory that belongs to Megatron's --save directory."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from everstep.elastic.checkpoint.last_load import read_last_load
from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.run_dir import JOURNAL


def find_run_dir(path: Path) -> Path:
    """Return the directory of the latest run whose --save is `path`, or else `path` itself."""
    # A path that cannot be read is left for the command to report.
    with suppress(OSError):
        if is_in_bucket(path):
            return _recorded_run_dir(path_of(path)) or path
        if not path.is_dir() or (path / JOURNAL).exists() or read_config(path):
            return path
        candidates = (path / "run", _recorded_run_dir(path))
        found = [run_dir for run_dir in candidates if run_dir and run_dir.is_dir()]
        return max(found, key=_last_written, default=path)
    return path


def _recorded_run_dir(save: Path) -> Path | None:
    """Return the run directory that `save` names, if that run still saves there.

    A copy of --save names the original's run, which a command for the copy must not stop.
    """
    with suppress(OSError):
        load = read_last_load(str(save))
        if load and load.run_dir:
            location = read_config(Path(load.run_dir)).get("checkpoint", {}).get("location")
            if location and save.samefile(location):
                return Path(load.run_dir)
    return None


def _last_written(run_dir: Path) -> float:
    journal = run_dir / JOURNAL
    return journal.stat().st_mtime if journal.exists() else 0.0
