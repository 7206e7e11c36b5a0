"""A job's secrets appear in none of its files, output or process arguments.

That are the password of its store, and the token by which its processes know each other.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from etcd3aio import PermissionType
from etcd_users import etcd_with_users, password

from everstep.elastic.protocol.keys import token_key
from everstep.elastic.store.etcd import EtcdStore
from everstep.elastic.store.etcd_access import EtcdAccess
from tests.support.launcher import EVERSTEP, ONE_PIECE, SMALL_JOB, launch

USER = "trainer"
SETTINGS = ("train.steps=100000", "checkpoint.local.directory=disk")


def shown(*arguments: str) -> bytes:
    """What a command prints; it must succeed."""
    ended = subprocess.run([EVERSTEP, *arguments], check=True, capture_output=True)
    return ended.stdout + ended.stderr


async def token(endpoint: str) -> str:
    """What the processes of the job know each other by."""
    store = await EtcdStore.connect(EtcdAccess((endpoint,), USER, password(USER)))
    try:
        return ((await store.get(token_key("chaos"))) or b"").decode()
    finally:
        await store.close()


async def run(tmp_path: Path, login: dict[str, Any]) -> tuple[dict[str, bytes], set[str]]:
    """Run a job that logs in to etcd; returns all that can be seen of it, by its place, and what
    must not be."""
    seen: dict[str, bytes] = {}
    config, run_dir = tmp_path / "job.yaml", tmp_path / "run"
    everything = {"/": PermissionType.READWRITE}
    async with etcd_with_users(tmp_path, {USER: everything}) as etcd:
        store = {"endpoints": [etcd.endpoint], "user": USER, **login}
        config.write_text(yaml.safe_dump(SMALL_JOB | {"store": store}))
        sets = [word for each in (*ONE_PIECE, *SETTINGS) for word in ("--set", each)]
        with launch(["run", str(config), *sets, "--run-dir", str(run_dir)]) as job:
            job.wait_for_lines(run_dir / "steps.jsonl", 3)
            for pid in [job.process.pid, *job.descendants()]:
                seen[f"arguments of {pid}"] = Path(f"/proc/{pid}/cmdline").read_bytes()
            secrets = {password(USER), await token(etcd.endpoint)}
            seen["status"] = shown("status", str(config), "--json")
            os.kill(job.process.pid, signal.SIGTERM)
            seen["output"] = job.output.read().encode()
            assert job.process.wait() == 18, seen["output"]
        seen["stop"] = shown("stop", str(config))
    seen["report"] = shown("report", str(run_dir), "--output", str(tmp_path / "report.html"))
    config.unlink()
    for path in tmp_path.rglob("*"):
        if path.is_file():
            seen[str(path.relative_to(tmp_path))] = path.read_bytes()
    return seen, secrets


@pytest.mark.parametrize(
    "login", ["password_env", pytest.param("password", marks=pytest.mark.chaos)]
)
def test_nothing_shows_a_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, login: str
) -> None:
    monkeypatch.setenv("PLANTED", password(USER))
    seen, secrets = asyncio.run(
        run(tmp_path, {login: password(USER) if login == "password" else "PLANTED"})
    )
    expected = {"run/config.yaml", "run/journal.jsonl", "run/summary.json", "report.html"}
    assert expected <= seen.keys() and any(name.startswith("run/logs/") for name in seen)
    assert USER.encode() in seen["run/config.yaml"], "what is not secret is found"
    assert len(secrets) == 2 and all(map(len, secrets))
    assert [place for place, text in seen.items() for one in secrets if one.encode() in text] == []
