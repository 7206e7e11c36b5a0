"""Who could have written a file, before what it says is run with this user's rights."""

from __future__ import annotations

import grp
import os
import pwd
import stat
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

_ACL_USER: Final = 2
_ACL_GROUP: Final = 8


def name_of_user(uid: int) -> str:
    """Return a user's name, or the number if this host knows none."""
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return f"uid {uid}"


def name_of_group(gid: int) -> str:
    """Return a group's name, or the number if this host knows none."""
    with suppress(KeyError):
        return grp.getgrgid(gid).gr_name
    return str(gid)


def is_insider(uid: int, group: int) -> bool | None:
    """Return whether a user is this one, root or in `group`, or None if this host cannot tell."""
    if uid in (0, os.getuid()):
        return True
    with suppress(KeyError):
        user = pwd.getpwuid(uid)
        return group in os.getgrouplist(user.pw_name, user.pw_gid)
    return None


def is_open_to_all(path: Path) -> bool:
    """Return whether every user may write a file, or add to a folder. Raises OSError."""
    return bool(path.stat().st_mode & stat.S_IWOTH)


def outsider_of(path: Path, group: int, found: os.stat_result | None = None) -> str:
    """Return a sentence on who outside `group` could write `path`, or "". Raises OSError.

    `found` is its status, if the caller has opened it. Whoever replaces a file becomes its owner,
    so the folders above it do not matter.
    """
    found = found or path.stat()
    if found.st_mode & stat.S_IWOTH:
        return f"Every user may write {path}."
    is_known = is_insider(found.st_uid, group)
    # An account may be deleted, or missing in a container. Then the folder's mode decides.
    if is_known is False or (is_known is None and is_open_to_all(path.resolve().parent)):
        return f"{path} belongs to {name_of_user(found.st_uid)}."
    # With an ACL, this bit is the most that any of its entries grants.
    if not found.st_mode & stat.S_IWGRP:
        return ""
    for is_user, number in (False, found.st_gid), *_writers_by_acl(path):
        if is_user and not is_insider(number, group):
            return f"{name_of_user(number)} may write {path}."
        if not is_user and number != group and not _is_private(number, group):
            return f"The group {name_of_group(number)} may write {path}."
    return ""


def squatter_of(path: Path, group: int) -> str:
    """Return a sentence on who outside `group` owns a part of `path` in a folder like /tmp, or "".

    Anybody can take such a name once it is free. Raises OSError.
    """
    for part in filter(os.path.exists, (*reversed(path.parents), path)):
        owner = part.lstat().st_uid
        if is_open_to_all(part.parent) and not is_insider(owner, group):
            return f"{part} belongs to {name_of_user(owner)}, in a folder that all may write."
        if part.is_symlink() and (doubt := squatter_of(part.parent / part.readlink(), group)):
            return doubt
    return ""


def _is_private(gid: int, group: int) -> bool:
    """Return whether `gid` is the group that a member of `group` has alone, under their name."""
    with suppress(KeyError):
        found = grp.getgrgid(gid)
        user = pwd.getpwnam(found.gr_name)
        is_alone = user.pw_gid == gid and set(found.gr_mem) <= {user.pw_name}
        return is_alone and bool(is_insider(user.pw_uid, group))
    return False


def _writers_by_acl(path: Path) -> list[tuple[bool, int]]:
    """Return whether each named entry that grants writing is a user's, and its number."""
    with suppress(OSError):
        entries = struct.iter_unpack("<HHI", os.getxattr(path, "system.posix_acl_access")[4:])
        return [
            (tag == _ACL_USER, number)
            for tag, rights, number in entries
            if tag in (_ACL_USER, _ACL_GROUP) and rights & os.W_OK
        ]
    return []
