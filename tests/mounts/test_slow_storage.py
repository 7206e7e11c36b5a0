"""The storage of the benchmarks limits and counts the reads that the page cache cannot answer."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks.lib.slow_storage import slow_storage
from tests.mounts.storage import require_mounts

SIZE = 1 << 20


@pytest.fixture
def files(tmp_path):
    require_mounts()
    paths = [tmp_path / "a", tmp_path / "b"]
    for path in paths:
        path.write_bytes(os.urandom(SIZE))
    return paths


def test_readers_share_the_rate(files, tmp_path):
    expected = [path.read_bytes() for path in files]
    with slow_storage(tmp_path, 2 * SIZE) as storage, ThreadPoolExecutor() as readers:
        began = time.monotonic()
        assert [*readers.map(Path.read_bytes, files)] == expected
        assert time.monotonic() - began >= 0.99
        assert storage.bytes_read() == 2 * SIZE
    assert not tmp_path.is_mount()


def test_file_is_fetched_again_only_after_eviction(files, tmp_path):
    with slow_storage(tmp_path) as storage:
        files[0].read_bytes()
        files[0].read_bytes()
        assert storage.bytes_read() == SIZE
        storage.evict()
        files[0].read_bytes()
        assert storage.bytes_read() == 2 * SIZE
