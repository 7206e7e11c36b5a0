"""A user ID without a passwd entry or a writable home gets a name and caches."""

import getpass
import os
import pwd
import tempfile
from pathlib import Path
from unittest.mock import patch

import pytest

from everstep.elastic.linux.any_user import provide_user_and_home


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """The only writable directory of an unknown user, even if the tests run as root."""
    (folder := tmp_path / "scratch").mkdir()
    access = os.access

    def read_only_elsewhere(path, mode):
        return access(path, mode) and (mode != os.W_OK or Path(path).is_relative_to(folder))

    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    monkeypatch.setattr(os, "access", read_only_elsewhere)
    with patch.dict(os.environ, clear=True):
        yield folder


@pytest.mark.parametrize("variables", [{}, {"HOME": "/"}, {"HOME": ""}])
def test_unknown_user_gets_a_name_and_a_home(variables, scratch):
    os.environ.update(variables)
    provide_user_and_home()
    assert getpass.getuser() == f"uid{os.getuid()}"
    assert list(scratch.iterdir()) == [Path.home()]


def test_read_only_home_stays_and_only_its_missing_caches_move(tmp_path, scratch):
    (tmp_path / ".cache").mkdir()
    os.environ.update(HOME=str(tmp_path), CUDA_CACHE_PATH="/data/cuda")
    provide_user_and_home()
    assert Path.home() == tmp_path
    assert Path(os.environ["TRITON_HOME"]).parent == scratch
    assert os.environ["CUDA_CACHE_PATH"] == "/data/cuda"
    assert "XDG_CACHE_HOME" not in os.environ


def test_nothing_changes_for_a_user_with_a_name_and_a_home(scratch):
    os.environ.update(HOME=str(scratch), USER="ada")
    before = dict(os.environ)
    provide_user_and_home()
    assert os.environ == before
