"""The versions of packages and checkouts, and the refusal of those that are too old."""

import sys
from pathlib import Path

import pytest

from everstep.trainer.config.versions import (
    NEWEST_MEGATRON,
    hidden_checkout,
    installed_version,
    outdated_torch,
    untested_megatron,
)


def checkout(folder, minor):
    (core := folder / "megatron/core").mkdir(parents=True)
    (core / "package_info.py").write_text(f"MAJOR = 0\nMINOR = {minor}\nPATCH = 0\n")
    return str(folder)


def install(folder, **versions):
    for name, version in versions.items():
        (info := folder / f"{name}-{version}.dist-info").mkdir()
        (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")


@pytest.mark.parametrize(
    ("path", "version", "warns"),
    [
        ("", None, False),
        ("fork", "0.13.0", False),
        ("fork wheel", "0.13.0", False),
        ("wheel wheel", "0.21.0rc1", False),
        ("wheel fork", "0.21.0rc1", True),
    ],
)
def test_the_first_megatron_on_the_path_counts(tmp_path, monkeypatch, path, version, warns):
    checkout(tmp_path / "fork", 13)
    checkout(tmp_path / "wheel", 21)
    install(tmp_path / "wheel", megatron_core="0.21.0rc1")
    with monkeypatch.context() as patch:
        library = [each for each in sys.path if "packages" not in each]
        patch.setattr(sys, "path", [*(str(tmp_path / each) for each in path.split()), *library])
        assert installed_version("megatron-core") == version
        assert bool(hidden_checkout()) is warns


@pytest.mark.parametrize(("version", "is_refused"), [("2.7.0a0+nv25.3", False), ("2.6.0", True)])
def test_the_oldest_torch_is_accepted_from_its_pre_releases_on(
    tmp_path, monkeypatch, version, is_refused
):
    install(tmp_path, torch=version)
    monkeypatch.syspath_prepend(tmp_path)
    assert (f"this environment has {version}" in (outdated_torch() or "")) is is_refused


def test_the_newest_tested_megatron_is_the_one_that_the_tests_install():
    pins = (Path(__file__).parents[4] / "versions.mk").read_text().splitlines()
    assert f"NEWEST_MEGATRON := {NEWEST_MEGATRON}" in pins


@pytest.mark.parametrize(("ahead", "warns"), [(-12, False), (0, False), (1, True), (100, True)])
def test_only_a_megatron_newer_than_the_tested_one_warns(tmp_path, monkeypatch, ahead, warns):
    minor = int(NEWEST_MEGATRON.split(".")[1]) + ahead
    monkeypatch.syspath_prepend(checkout(tmp_path, minor))
    assert (f"0.{minor}.0 is newer" in (untested_megatron() or "")) is warns
