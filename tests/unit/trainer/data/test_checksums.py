"""Other bytes in a data set are noticed, and another time is not."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from builders import DEMO
from data_sets import write_set
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.config.file import load
from everstep.trainer.data import checksums
from everstep.trainer.data.errors import DataError
from everstep.trainer.data.token_file import HEADER, open_tokens
from everstep.trainer.own_loop.data.samples import copies_of, open_samples


@pytest.fixture
def prefix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """A set of 1 MB that counts as large: only its first and its last block are probed."""
    monkeypatch.setattr(checksums, "SMALL_BLOCKS", 2)
    monkeypatch.setattr(checksums, "PROBES", 2)
    return write_set(tmp_path / "set", [[7] * 500] * 1000)


def zero(path: str, place: int, size: int) -> None:
    with Path(path).open("r+b") as file:
        file.seek(place)
        file.write(bytes(size))


def test_a_touched_file_is_read_and_a_changed_one_is_not(prefix: str) -> None:
    tokens = open_tokens(prefix)
    os.utime(f"{prefix}.bin", (1, 1))
    assert tokens.read(500, 0, 2).tolist() == [7, 7]
    zero(f"{prefix}.bin", 0, 1)
    with pytest.raises(DataError, match=r"set.bin changed while .* bytes 0 to 16383"):
        tokens.read(500, 0, 2)


def test_hosts_tell_a_copy_without_its_end(prefix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(Path(prefix).parent))
    config = load(DEMO, ["data.kind=megatron", "data.path=~/set"])
    whole = open_samples(config)
    zero(f"{prefix}.bin", 10**6 - 2, 2)
    torn = open_samples(config)
    assert whole.fingerprint == torn.fingerprint
    assert copies_of(whole, None)["~/set.bin"] != copies_of(torn, None)["~/set.bin"]


def test_checksums_find_a_byte(prefix: str) -> None:
    for _ in range(2):
        assert CliRunner().invoke(app, ["data", "checksum", prefix]).exit_code == 0
    zero(f"{prefix}.bin", 500_000, 1)
    with pytest.raises(DataError, match=r"set.bin is damaged: bytes 491520 to 507903"):
        open_tokens(prefix).read(500, 0, 2)
    assert "is damaged" in CliRunner().invoke(app, ["data", "checksum", prefix]).stderr


def test_a_hole_is_found_without_checksums_and_padding_is_none(prefix: str) -> None:
    zero(f"{prefix}.bin", 499_002, 8000)
    assert open_tokens(prefix).read(499, 1, 2).tolist() == [0, 0]
    with pytest.raises(DataError, match="bytes 500000 to 504095 are all zero"):
        open_tokens(prefix).read(500, 0, 2)
    CliRunner().invoke(app, ["data", "checksum", prefix])
    assert open_tokens(prefix).read(500, 0, 2).tolist() == [0, 0]


def test_a_hole_in_the_index(prefix: str) -> None:
    zero(f"{prefix}.idx", HEADER.size + 4000 + 8 * 500, 80)
    with pytest.raises(DataError, match="document 501 has 500 tokens, but spans bytes 0 to 0"):
        open_tokens(prefix).read(501, 0, 2)
