"""Calls NVIDIA's Multi-Storage Client for everstep, and makes anybody's calls of it visible.

The client is imported on first use, and finds its profiles and credentials by itself. everstep
never reads them, and passes on no error that may quote them.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, wraps
from importlib import import_module
from typing import IO, Any, Final

from setproctitle import getthreadtitle, setthreadtitle

from everstep.elastic.checkpoint.retries import is_transient
from everstep.elastic.linux.storage_waits import IN_BUCKET

SCHEME: Final = "msc://"
PACKAGE: Final = "multistorageclient"
FAIL_FAST_SECONDS: Final = 2.0
"""For so long after an outage, calls fail at once. A save begins with dozens of them, and the
client would retry each for up to minutes."""

_CREDENTIALS_IN_URL: Final = re.compile(r"""(?<=://)[^/\s]+@|\?[^\s"']+""")
_outages: Final[dict[object, tuple[float, str]]] = {}
"""The time and the text of each profile's latest outage."""


class NoClient(OSError):
    """Raised if this process lacks the client or a profile, which no retry would change."""


def package() -> Any:
    """Return the client's package. Raises NoClient."""
    try:
        msc = import_module(PACKAGE)
    except ImportError:
        raise NoClient(
            f"{SCHEME} needs the Multi-Storage Client. Install it with: python -m pip install "
            "'multi-storage-client[boto3]'"
        ) from None
    _show_calls()
    return msc


@contextmanager
def client_for(url: str) -> Iterator[tuple[Any, str]]:
    """Yield the client and the key of a URL. Any error in the block becomes an OSError."""
    client, key = _resolved(url)
    failed_at, problem = _outages.get(client, (-FAIL_FAST_SECONDS, ""))
    if time.monotonic() < failed_at + FAIL_FAST_SECONDS:
        raise OSError(errno.EIO, problem, url)
    _thread.is_ours = True
    try:
        with _calling():
            yield client, key
    except (FileNotFoundError, PermissionError) as error:
        number = errno.ENOENT if isinstance(error, FileNotFoundError) else errno.EACCES
        raise OSError(number, os.strerror(number), url) from None
    except Exception as error:  # Each provider raises its own exceptions.
        problem = f"{os.strerror(errno.EIO)} ({_CREDENTIALS_IN_URL.sub('', str(error))})"
        _outages[client] = time.monotonic(), problem
        raise OSError(errno.EIO, problem, url) from None
    finally:
        _thread.is_ours = False


def _resolved(url: str) -> tuple[Any, str]:
    if not url.startswith(SCHEME):
        raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), url)
    msc = package()
    try:
        client, key = msc.resolve_storage_client(url)
    except Exception as error:
        # The error may quote the configuration. A missing one does not mean a missing checkpoint.
        if isinstance(error, OSError) and is_transient(error):
            raise OSError(errno.EIO, os.strerror(errno.EIO), url) from None
        profile = url.removeprefix(SCHEME).partition("/")[0]
        raise NoClient(
            f"The Multi-Storage Client cannot use the profile `{profile}` "
            f"({type(error).__name__}). Set MSC_CONFIG to a file that defines it. "
            f"`msc ls {SCHEME}{profile}` shows the cause"
        ) from None
    return client, key


# Other code's calls.


class _Thread(threading.local):
    is_calling = False
    is_ours = False


_thread: Final = _Thread()


def is_calling() -> bool:
    """Return whether this thread is within the client, whose local files are its own business."""
    return _thread.is_calling


@contextmanager
def _calling() -> Iterator[None]:
    """Name this thread, and those that it starts, so that /proc shows what they wait for."""
    was_calling, title = _thread.is_calling, getthreadtitle()
    _thread.is_calling = True
    setthreadtitle(IN_BUCKET)
    try:
        yield
    finally:
        setthreadtitle(title)
        _thread.is_calling = was_calling


def _url(client: Any, key: str) -> str:
    """Return the URL of a key, or "" for a plain path, which Megatron also gives to the client."""
    return "" if client.is_default_profile() else f"{SCHEME}{client.profile}/{key}"


@cache
def _show_calls() -> None:
    """Mark the client's calls, and raise the audit event of `open` for each object it writes."""

    def show(kind: type, name: str) -> None:
        plain = getattr(kind, name)

        @wraps(plain)
        def shown(self: Any, *args: Any, **kwargs: Any) -> Any:
            if isinstance(self, client_class):
                key = args[0] if args else kwargs.get("path") or kwargs.get("remote_path", "")
                if not (url := _url(self, key)):
                    return plain(self, *args, **kwargs)
                mode = (*args[1:], kwargs.get("mode", "rb"))[0] if name == "open" else modes[name]
                if mode[0] in "wa":
                    sys.audit("open", url, mode, os.O_WRONLY | (os.O_APPEND * (mode[0] == "a")))
            with _calling():
                return plain(self, *args, **kwargs)

        setattr(kind, name, shown)

    # The client would log each error as it is, beside the one that `client_for` raises.
    logging.getLogger(f"{PACKAGE}.retry").addFilter(lambda _: not _thread.is_ours)
    client_class = import_module(PACKAGE).StorageClient
    modes = dict.fromkeys(("open", "info", "read", "download_file", "copy", "delete"), "r")
    modes |= dict.fromkeys(("write", "upload_file"), "w")
    for name in modes:
        show(client_class, name)
    # An object is uploaded when its file is closed, and `fileno` makes a temporary file.
    for name in "read", "readinto", "close", "fileno":
        show(import_module(f"{PACKAGE}.file").ObjectFile, name)


@contextmanager
def before_opens(hook: Callable[[str, str], IO[Any] | None]) -> Iterator[None]:
    """Call `hook` with the URL and mode of each object that is opened. It may supply the file."""
    if PACKAGE not in sys.modules:
        yield
        return
    client_class = package().StorageClient
    plain = client_class.open

    def open_object(client: Any, path: str, mode: str = "rb", *args: Any, **kwargs: Any) -> Any:
        file = hook(url, mode) if (url := _url(client, path)) else None
        return plain(client, path, mode, *args, **kwargs) if file is None else file

    client_class.open = open_object
    try:
        yield
    finally:
        client_class.open = plain
