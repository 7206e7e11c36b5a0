"""The file in which rank 0 leaves a pickled `Recipe` for the processes that warm up.

It is signed with the job's token and command, so no process loads the file of another start, of an
update that was taken back, or of somebody else. This module does not import torch.
"""

from __future__ import annotations

import hmac
import io
import os
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Final

from everstep.elastic.linux.threads import Threads
from everstep.elastic.run_files.lines import replace_file
from everstep.trainer.base.assignment import RankContext, WarmUp

FILE: Final = "warm_up.recipe"
WAIT_SECONDS: Final = 10.0
"""The order to warm up may overtake the file, since both follow the first iteration."""
_SIGNATURE_BYTES: Final = 32


class Record:
    """The file at `path`, for the job that knows `key`."""

    def __init__(self, path: Path, key: bytes) -> None:
        self.path = path
        self._key = key

    @classmethod
    def of(cls, order: RankContext | WarmUp) -> Record:
        """Return the record of a job's present command."""
        files = (order if isinstance(order, WarmUp) else order.megatron).changed_files
        command = f"{order.spec.token} {order.config.script.called}"
        return cls(order.spec.error_file.with_name(FILE), ascii(command).encode() + files)

    def write_soon(self, content: bytes, *, replaces: bool) -> Future[None]:
        """Write the file, unless it is valid and need not be replaced. Storage may hang."""

        def write() -> None:
            if replaces or not self.read():
                replace_file(self.path, self._signature(content) + content, _open_private)

        return Threads().submit(write)

    def read(self) -> bytes:
        """Return the content, or nothing if the file is missing or not this job's."""
        with suppress(OSError):
            data = self.path.read_bytes()
            content = data[_SIGNATURE_BYTES:]
            if hmac.compare_digest(data[:_SIGNATURE_BYTES], self._signature(content)):
                return content
        return b""

    def await_content(self) -> bytes:
        """Return the content, or nothing if the file does not appear in time."""
        deadline = time.monotonic() + WAIT_SECONDS
        while not (content := self.read()) and time.monotonic() < deadline:
            time.sleep(0.2)
        return content

    def _signature(self, content: bytes) -> bytes:
        return hmac.digest(self._key, content, "sha256")


def _open_private(path: Path) -> io.RawIOBase:
    """Create a file that only this user can read, since a setting may hide an unknown secret."""
    return io.FileIO(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+")
