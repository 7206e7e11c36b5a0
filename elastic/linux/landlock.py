"""Has the kernel deny a process's changes to files, with Landlock (Linux 5.13 and later)."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from everstep.elastic.linux.system_calls import call

# The numbers of the system calls, which are the same on all architectures.
CREATE_RULESET = 444
ADD_RULE = 445
RESTRICT_SELF = 446

PR_SET_NO_NEW_PRIVS: Final = 38
_ASK_VERSION: Final = 1
_PATH_BENEATH: Final = 1
WRITE_FILE: Final = 1 << 1
_CHANGES: Final = {1: WRITE_FILE | 0b1_1111_1111 << 4, 2: 1 << 13, 3: 1 << 14}
"""The rights by the version that added them: to write, remove and create, to move, to truncate."""


def version() -> int:
    """Return the kernel's version of Landlock, or 0 if it has none."""
    try:
        return call("syscall", CREATE_RULESET, 0, 0, _ASK_VERSION)
    except OSError:
        return 0


def ruleset(writable: Iterable[Path]) -> int:
    """Return a descriptor for `restrict` that allows changes only in some folders, and output."""
    changes = sum(rights for since, rights in _CHANGES.items() if since <= version())
    rules = call("syscall", CREATE_RULESET, struct.pack("=Q", changes), 8, 0)
    for folder, rights in {Path("/dev"): WRITE_FILE, **dict.fromkeys(writable, changes)}.items():
        opened = os.open(folder, os.O_PATH)
        call("syscall", ADD_RULE, rules, _PATH_BENEATH, struct.pack("=Qi", rights, opened), 0)
        os.close(opened)
    return rules


def restrict(rules: int) -> None:
    """Apply a `ruleset` to this thread and to all that it starts, for good. Raises OSError."""
    call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    call("syscall", RESTRICT_SELF, rules, 0)
