"""The store section: what fits together is taken, everything else is refused with a remedy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.store.etcd_access import EtcdAccess, read_access

ONE = ("10.0.0.1:2379",)
TWO = ("10.0.0.1:2379", "10.0.0.2:2379")


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"kind": "etcd"},
        {"endpoints": ONE},
        {"kind": "etcd", "endpoints": ["etcd.example:2379"], "prefix": "/team-a"},
        {"kind": "etcd", "endpoints": ["[::1]:2379", "[::2]:2379"]},
        {"kind": "etcd", "endpoints": ONE, "user": "trainer", "password_env": "WORD"},
        {"kind": "etcd", "endpoints": ONE, "ca": "ca.pem", "cert": "c.pem", "key": "c.key"},
        {"kind": "etcd", "endpoints": TWO, "ca": "ca.pem", "server_name": "etcd"},
    ],
)
def test_what_fits_together_is_taken(settings: dict[str, Any]) -> None:
    config = StoreConfig.model_validate(settings)
    assert StoreConfig.model_validate_json(config.model_dump_json()) == config


@pytest.mark.parametrize(
    ("settings", "complaint"),
    [
        ({"kind": "redis"}, "'memory' or 'etcd'"),
        ({"kind": "memory", "endpoints": ONE}, "Set store.kind to etcd"),
        ({"kind": "etcd", "prefix": "/team-a"}, "Set store.endpoints"),
        ({"kind": "etcd", "endpoints": ["http://10.0.0.1:2379"]}, "is not host:port"),
        ({"kind": "etcd", "endpoints": ["10.0.0.1"]}, "is not host:port"),
        ({"kind": "etcd", "endpoints": ["10.0.0.1:99999"]}, "is not host:port"),
        ({"kind": "etcd", "endpoints": ["etcd-0:2379", "etcd-1:2379"]}, "must be all IPv4"),
        ({"kind": "etcd", "endpoints": ["10.0.0.1:1", "[::1]:1"]}, "must be all IPv4"),
        ({"kind": "etcd", "endpoints": ONE, "prefix": "team-a"}, "pattern"),
        ({"kind": "etcd", "endpoints": ONE, "prefix": "/team-a/"}, "pattern"),
        ({"kind": "etcd", "endpoints": ONE, "user": "trainer"}, "Set store.user and"),
        ({"kind": "etcd", "endpoints": ONE, "password": "word"}, "Set store.user and"),
        (
            {"kind": "etcd", "endpoints": ONE, "user": "u", "password": "w", "password_env": "W"},
            "are both set",
        ),
        ({"kind": "etcd", "endpoints": ONE, "ca": "ca.pem", "cert": "c.pem"}, "store.key"),
        ({"kind": "etcd", "endpoints": ONE, "cert": "c.pem", "key": "c.key"}, "Set store.ca"),
        ({"kind": "etcd", "endpoints": ONE, "server_name": "etcd"}, "Set store.ca"),
        ({"kind": "etcd", "endpoints": TWO, "ca": "ca.pem"}, "Set store.server_name"),
    ],
)
def test_what_does_not_is_refused_with_a_remedy(settings: dict[str, Any], complaint: str) -> None:
    with pytest.raises(ValidationError, match=complaint):
        StoreConfig.model_validate(settings)


def test_secrets_are_read_when_needed_and_not_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ca.pem").write_bytes(b"PEM")
    config = StoreConfig(
        kind="etcd", endpoints=ONE, user="trainer", password_env="WORD", ca=tmp_path / "ca.pem"
    )
    with pytest.raises(ValueError, match="export WORD="):
        read_access(config)
    monkeypatch.setenv("WORD", "a secret")
    access = read_access(config)
    assert access == EtcdAccess(ONE, "trainer", "a secret", authority=b"PEM")
    assert "a secret" not in repr(access)
    plain = StoreConfig.model_validate(
        {"kind": "etcd", "endpoints": ONE, "user": "trainer", "password": "a secret"}
    )
    assert read_access(plain).password == "a secret"
    assert "a secret" not in repr(plain) + plain.model_dump_json()


def test_a_missing_certificate_is_named(tmp_path: Path) -> None:
    missing = tmp_path / "ca.pem"
    config = StoreConfig(kind="etcd", endpoints=ONE, ca=missing)
    with pytest.raises(ValueError, match=rf"store\.ca: Cannot read {missing}"):
        read_access(config)


@pytest.mark.parametrize("setting", ["cert", "key"])
def test_a_file_that_is_empty_during_a_rotation_is_not_used(tmp_path: Path, setting: str) -> None:
    files = {name: tmp_path / name for name in ("ca", "cert", "key")}
    for file in files.values():
        file.write_bytes(b"old")
    config = StoreConfig(kind="etcd", endpoints=ONE, **files)
    access = read_access(config)
    files[setting].write_bytes(b"")
    assert access.renewed() is None
    with pytest.raises(ValueError, match=rf"store\.{setting}: {files[setting]} is empty"):
        read_access(config)
    files[setting].write_bytes(b"new")
    assert access.renewed() is not None
