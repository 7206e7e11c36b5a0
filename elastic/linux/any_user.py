"""Lets a container run under a user ID that has no passwd entry and no writable home directory."""

from __future__ import annotations

import getpass
import os
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

CACHES: Final = {
    "XDG_CACHE_HOME": (".cache", ".cache"),
    "TRITON_HOME": (".triton", ""),
    "CUDA_CACHE_PATH": (".nv", ".nv/ComputeCache"),
}
"""Each variable's usual directory in a home directory, and its value relative to another one."""


def user_name() -> str:
    """Return the name of whoever runs this process, also through sudo. Nothing verifies it."""
    try:
        name = getpass.getuser()
    except (KeyError, OSError):
        name = f"uid{os.getuid()}"
    caller = os.environ.get("SUDO_USER")
    return f"{name} (sudo by {caller})" if caller else name


def provide_user_and_home() -> None:
    """Give this process and its children a user name and writable caches, if they lack them."""
    try:
        getpass.getuser()
    except (KeyError, OSError):
        # Inductor names its cache after the user.
        os.environ["USER"] = f"uid{os.getuid()}"
    home = os.path.expanduser("~")  # noqa: PTH111
    if os.access(home, os.W_OK):
        return
    # The preflight checks report a temporary directory that is not writable.
    with suppress(OSError):
        # Container runtimes set HOME to / for an unknown user.
        if home in ("~", "/"):
            os.environ["HOME"] = str(_temporary_home())
            return
        # A read-only home and its caches may have packages, models and tokens, so they stay.
        for name, (usual, value) in CACHES.items():
            if name not in os.environ and not os.access(Path(home, usual), os.F_OK):
                os.environ[name] = str(_temporary_home() / value)


def _temporary_home() -> Path:
    path = Path(tempfile.gettempdir(), f"everstep-home-{os.getuid()}")
    path.mkdir(mode=0o700, exist_ok=True)
    # Caches hold code, so another user's directory must not be used.
    return path if path.lstat().st_uid == os.getuid() else Path(tempfile.mkdtemp())


def user_cache() -> Path:
    """Return the folder in which everstep keeps this user's caches."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "everstep")
