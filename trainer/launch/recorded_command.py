"""The command of a run's latest launch, which `everstep resume` repeats.

The record leaves out what belongs to one allocation, such as a node's rank or the visible GPUs.
Like config.yaml, it has placeholders for secrets.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.ownership import check_replaceable
from everstep.elastic.run_files.redaction import is_harmless
from everstep.elastic.run_files.run_dir import RESUME_FILE, write_missing
from everstep.elastic.run_files.secret_files import concealed, files_of, secrets_in
from everstep.trainer.config.file import name_in

FORMAT: Final = 1
_OF_USER_OR_HOST: Final = re.compile(
    r"CUDA_(VISIBLE_DEVICES|MPS_.*)|(LC|XDG)_.*|TZ|LANG|.*(HOME|CACHE|CACHE_PATH|DIR|VERSION)"
)


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """A launch's command line, with the circumstances that it needs."""

    resume_format: int = FORMAT
    command: Literal["megatron", "run"]
    options: tuple[str, ...]
    settings: tuple[str, ...]
    """The values of --set."""
    target: tuple[str, ...]
    """The script with its arguments, or the job file."""
    folder: str
    umask: int
    python: str
    variables: Mapping[str, str]
    """Those that configure libraries, and are known to hold no secret."""
    other_variables: tuple[str, ...]
    """The names of the rest."""
    imports_from_folder: bool = False
    """Whether `folder` was on `sys.path`, as with `python -m everstep`."""
    run_dir: str = ""
    hosts: int = 1
    gpus_per_host: int = 0

    @property
    def secrets(self) -> set[str]:
        """The secrets in the command line. All of notify.command is one."""
        found = secrets_in([*self.settings, *self.target])
        for setting in filter(sets_notify_command, self.settings):
            found |= secrets_in({"notify": {"command": setting.partition("=")[2]}})
        return found


given: Command | None = None
"""This process's command, if it launches a job in a way that can be repeated."""


def sets_notify_command(setting: str) -> bool:
    """Return whether a value of --set gives notify.command, perhaps with its whole section."""
    return name_in(setting) in ("notify", "notify.command")


def remember(
    command: Literal["megatron", "run"],
    target: Sequence[str],
    settings: Sequence[str],
    faults: Path | None,
    options: Sequence[str] = (),
) -> None:
    """Note the command, before the launch sets variables of its own."""
    global given
    variables = {
        name: value
        for name, value in os.environ.items()
        if is_harmless(name, value) and not _OF_USER_OR_HOST.fullmatch(name)
    }
    # Setting the umask in order to read it would affect the files of other threads.
    with suppress(OSError):
        umask = re.search(r"^Umask:\s*(\d+)", Path("/proc/self/status").read_text(), re.M)
        given = Command(
            command=command,
            options=(*options, *([f"--faults={faults}"] if faults else ())),
            settings=tuple(settings),
            target=tuple(target),
            folder=str(Path.cwd()),
            umask=int(umask[1], 8) if umask else 0o022,
            python=sys.executable,
            variables=variables,
            other_variables=tuple(sorted(os.environ.keys() - variables.keys())),
            imports_from_folder=str(Path.cwd()) in map(os.path.abspath, sys.path),
        )


def record(run_dir: Path, hosts: int = 1, gpus_per_host: int = 0) -> None:
    """Write the command into the run directory. If that fails, the launch continues."""
    if given is None:
        return
    secrets = given.secrets
    placed = replace(
        given, run_dir=str(run_dir.absolute()), hosts=hosts, gpus_per_host=gpus_per_host
    )
    # A word that is not UTF-8 cannot be encoded.
    with suppress(OSError, ValueError):
        check_replaceable(run_dir, [RESUME_FILE])
        # An earlier command is worse than none.
        (run_dir / RESUME_FILE).unlink(missing_ok=True)
        write_missing(run_dir, files_of(secrets))
        content = msgspec.json.encode(concealed(placed, secrets))
        replace_file(run_dir / RESUME_FILE, msgspec.json.format(content))
