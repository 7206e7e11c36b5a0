"""Finds the versions of torch and megatron-core without importing them.

pip accepts any version of the two, so that it never replaces a vendor's build or a team's
fork. What needs a newer one therefore checks for itself.
"""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Final

from everstep.elastic.config.manual import MANUAL

OLDEST_TORCH: Final = "2.7"
PACKAGE_INFO: Final = "megatron/core/package_info.py"
NEWEST_MEGATRON: Final = "0.21.0"
"""The newest megatron-core that everstep's tests run on."""


def installed_version(package: str) -> str | None:
    """Return the version that an import of `package` would get, or None if there is none.

    For megatron-core, this may be that of a checkout on the path, which pip knows nothing about.
    """
    if package == "megatron-core" and (copies := _megatron_copies()) and copies[0] != _wheel():
        text = (copies[0] / PACKAGE_INFO).read_text(encoding="utf-8")
        if version := megatron_version(text):
            return version
    with suppress(metadata.PackageNotFoundError):
        return metadata.version(package)
    return None


def megatron_version(package_info: str) -> str:
    """Return the version in the source of Megatron's package_info.py, or "" if it has none."""
    return ".".join(re.findall(r"^(?:MAJOR|MINOR|PATCH) = (\d+)", package_info, re.M))


def is_older(package: str, than: str) -> bool:
    """Return whether `package` is known to predate a release, whose pre-releases count as it."""
    found = installed_version(package)
    return found is not None and _release(found) < _release(than)


def outdated_torch() -> str | None:
    """Return why no job can start, if torch is too old."""
    if not is_older("torch", OLDEST_TORCH):
        return None
    return (
        f"everstep needs torch {OLDEST_TORCH} or newer, and this environment has "
        f"{installed_version('torch')}. Use a newer container, or upgrade torch together with "
        "what was compiled against it, such as Transformer Engine and Apex."
    )


def hidden_checkout() -> str | None:
    """Return a warning if the megatron-core wheel hides a checkout that is later on the path.

    Installing everstep adds that wheel to an environment in which pip sees no megatron-core.
    """
    copies = _megatron_copies()
    if len(copies) < 2 or copies[0] != _wheel():
        return None
    return (
        f"The megatron-core that pip installed in {copies[0]} hides the one in {copies[1]}, which "
        "is later on Python's path. To train with the latter, run: "
        "python -m pip uninstall megatron-core"
    )


def untested_megatron() -> str | None:
    """Return a warning if the Megatron on the path is newer than any that was tested."""
    found = installed_version("megatron-core")
    if found is None or _release(found, parts=3) <= _release(NEWEST_MEGATRON, parts=3):
        return None
    return (
        f"megatron-core {found} is newer than {NEWEST_MEGATRON}, the newest that this everstep was "
        "tested with. Check your command with `everstep verify` "
        f"({MANUAL}/install.md#verify-your-script)."
    )


def _megatron_copies() -> list[Path]:
    """Return the directories on the path that have a megatron.core, in Python's order."""
    found = []
    for entry in sys.path:
        with suppress(OSError):
            if Path(entry, PACKAGE_INFO).is_file():
                found.append(Path(entry).resolve())
    return list(dict.fromkeys(found))


def _wheel() -> Path | None:
    """Return the directory in which pip finds megatron-core."""
    with suppress(metadata.PackageNotFoundError):
        return Path(str(metadata.distribution("megatron-core").locate_file(""))).resolve()
    return None


def _release(version: str, parts: int = 2) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:parts]]
