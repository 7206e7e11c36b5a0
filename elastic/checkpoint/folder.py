"""Reads files under a location, which is a path or any URL that fsspec supports."""

from __future__ import annotations

from typing import BinaryIO, cast

from fsspec import AbstractFileSystem
from fsspec.core import url_to_fs


def join(folder: str, name: str) -> str:
    """Return the path or URL of `name` in `folder`."""
    return f"{folder.rstrip('/')}/{name}"


def open_location(location: str) -> tuple[AbstractFileSystem, str]:
    """Return the file system of a path or URL, and the path within that file system."""
    files, path = url_to_fs(location)
    files.invalidate_cache()
    return files, path.rstrip("/")


def open_file(path: str) -> BinaryIO:
    """Open a path or URL for reading. Raises OSError."""
    files, name = open_location(path)
    # Reading ahead, which is the default for remote files, would fetch more than is asked for.
    return cast("BinaryIO", files.open(name, "rb", cache_type="none"))


def read_file(path: str) -> bytes:
    """Return all bytes of a small file. Raises OSError."""
    with open_file(path) as file:
        return file.read()
