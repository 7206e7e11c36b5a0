"""Plants a user's files, tells whether files have changed, and searches them for a secret."""

import os
import zipfile
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

LONG_AGO = 1_600_000_000


def version(path, folder=None):
    """Return a value that any write changes, or None. `folder` is a descriptor.

    Contents would not do: a repeated save writes the same bytes, but a kill in it loses them.
    """
    with suppress(FileNotFoundError, NotADirectoryError):
        status = os.lstat(path, dir_fd=folder)
        return status.st_ino, status.st_size, status.st_mtime_ns
    return None


def files_in(folder):
    return [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]


@contextmanager
def planted(paths):
    """These files exist within the block. They go afterwards, so that tests can list folders."""
    with ExitStack() as made:
        for path in paths:
            for folder in reversed(path.parents):
                if not folder.exists():
                    folder.mkdir()
                    made.callback(_remove_if_empty, folder)
            if not path.exists():
                path.write_text("A user has put this here.\n")
                os.utime(path, (LONG_AGO, LONG_AGO))
                made.callback(path.unlink, missing_ok=True)
        yield


def _remove_if_empty(folder):
    with suppress(OSError):
        folder.rmdir()


def contains(path, text):
    """Whether a file has `text`, or is an archive of one that does."""
    with suppress(FileNotFoundError, zipfile.BadZipFile):
        if not path.is_file():
            return False
        if text.encode() in path.read_bytes():
            return True
        with zipfile.ZipFile(path) as archive:
            return any(text.encode() in archive.read(name) for name in archive.namelist())
    return False
