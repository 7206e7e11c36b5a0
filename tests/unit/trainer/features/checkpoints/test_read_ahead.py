"""How files are read into the page cache. tests/megatron/state checks which ones."""

import os

import pytest

from everstep.elastic.linux.system_calls import is_cached
from everstep.trainer.features.checkpoints import read_ahead
from everstep.trainer.features.checkpoints.read_ahead import BLOCK_BYTES, Part, read

SIZE = 1 << 20


@pytest.fixture
def cold(tmp_path):
    paths = [tmp_path / name for name in "abc"]
    for path in paths:
        with path.open("wb", buffering=0) as file:
            file.write(os.urandom(SIZE))
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    if any(is_cached(path, 0) for path in paths):
        pytest.skip("the temporary directory is in memory")
    return paths


def whole(paths):
    return [Part(path, [range(SIZE)]) for path in paths]


def test_reading_ends_at_the_memory_limit(cold):
    read(whole(cold), 2 * SIZE)
    assert [is_cached(path, SIZE - 1) for path in cold] == [True, True, False]


def test_nothing_is_read_without_free_memory(cold):
    read(whole(cold), -SIZE)
    assert not any(is_cached(path, 0) for path in cold)


def test_missing_or_empty_file_does_not_hold_up_the_others(cold):
    cold[1].unlink()
    read([Part(cold[0], [range(0)]), *whole(cold)], 3 * SIZE)
    assert is_cached(cold[2], SIZE - 1)


def test_storage_without_a_page_cache_is_not_read_twice(cold, monkeypatch):
    monkeypatch.setattr(read_ahead, "is_cached", lambda *_: False)
    read(whole(cold), 3 * SIZE)
    assert not any(is_cached(path, SIZE - 1) for path in cold[1:])


@pytest.mark.parametrize("small_files", [0, 1])
@pytest.mark.parametrize("direct_from", [2 * SIZE, BLOCK_BYTES])
def test_storage_that_caches_only_small_reads_costs_one_block(
    cold, monkeypatch, direct_from, small_files
):
    direct = []

    def as_lustre(file, buffers, offset, plain=os.preadv):
        if len(buffers[0]) < direct_from:
            return plain(file, buffers, offset)
        direct.append(len(buffers[0]))
        return direct[-1]

    monkeypatch.setattr(os, "preadv", as_lustre)
    large = [Part(path, [range(3 * BLOCK_BYTES)]) for path in cold[small_files:]]
    for part in large:
        os.truncate(part.path, 3 * BLOCK_BYTES)
    read([*whole(cold[:small_files]), *large], 9 * BLOCK_BYTES)
    assert direct == [BLOCK_BYTES]
