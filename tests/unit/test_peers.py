"""The benchmark of recoveries does not wait for a peer that cannot start."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.lib.peers.systems import PEERS


def test_a_peer_that_is_installed_but_cannot_be_imported_says_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "broken.py").write_text("from os import LogData")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert "cannot import name 'LogData'" in str(replace(PEERS[0], module="broken").import_error())
    assert replace(PEERS[0], module="os").import_error() is None
