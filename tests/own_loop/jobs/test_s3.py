"""Checkpoints on a real S3 server: SeaweedFS on loopback. `make test-s3` installs what it takes."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from everstep.elastic.checkpoint.folder import list_checkpoints, new_file, open_file, open_location
from tests.integration.store.servers import free_ports
from tests.own_loop.jobs.checks import check_comparison
from tests.support.launcher import (
    ONE_PIECE,
    SMALL_JOB,
    launch,
    pause,
    run_job,
    wait_for,
    wait_until_gone,
)
from tests.support.leftovers import leftovers

WEED = os.environ.get("EVERSTEP_WEED", "")
KEY, SECRET = "trainer", "word-of-trainer"
MIB = 2**20
pytestmark = [pytest.mark.chaos, pytest.mark.skipif(not WEED, reason="make test-s3 runs these")]


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a bucket. The environment names its server and keys, and no others."""
    folder = tmp_path_factory.mktemp("s3")
    user = {
        "name": KEY,
        "credentials": [{"accessKey": KEY, "secretKey": SECRET}],
        "actions": ["Admin"],
    }
    (folder / "users.json").write_text(json.dumps({"identities": [user]}))
    names = [
        f"{part}.port{kind}"
        for part in ("master", "volume", "filer", "s3")
        for kind in ("", ".grpc")
    ]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = [
        *(WEED, "-logtostderr", "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-dir=."),
        *("-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=32"),
        *("-s3", "-s3.config=users.json", "-s3.port.iceberg=0"),
        *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    environment = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{ports['s3.port']}",
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1",
    }
    log = folder / "weed.log"
    with pytest.MonkeyPatch.context() as patch, log.open("wb") as output:
        for name in [each for each in os.environ if each.startswith(("AWS_", "FSSPEC_"))]:
            patch.delenv(name)
        for name, value in environment.items():
            patch.setenv(name, value)
        with subprocess.Popen(command, cwd=folder, stdout=output, stderr=output) as server:
            try:
                wait_for(log, lambda: "Start Seaweed S3 API" in log.read_text(), server.pid, 60)
                files, name = open_location("s3://jobs")
                assert files.s3.meta.endpoint_url == environment["AWS_ENDPOINT_URL"]
                files.mkdir(name)
                yield "s3://jobs"
            finally:
                server.kill()


def test_no_more_is_fetched_than_is_read(bucket: str) -> None:
    data = os.urandom(16 * MIB)
    with new_file(f"{bucket}/share") as file:
        file.write(data)
    with open_file(f"{bucket}/share") as file:
        file.seek(MIB)
        assert file.read(4 * MIB) == data[MIB : 5 * MIB]
        fetched = file.cache.fetcher = Mock(wraps=file.cache.fetcher)
        file.read(MIB)
        fetched.assert_called_once_with(5 * MIB, 6 * MIB)


def test_a_job_saves_is_killed_and_goes_on(bucket: str, tmp_path: Path) -> None:
    location = f"{bucket}/run1"
    settings = [
        *("cluster.nodes=1", "cluster.devices_per_node=2", "parallel.tensor=1"),
        *("checkpoint.every_steps=5", f"checkpoint.location={location}"),
    ]
    config, faults = tmp_path / "job.yaml", tmp_path / "faults.yaml"
    config.write_text(yaml.safe_dump(SMALL_JOB))
    faults.write_text(yaml.safe_dump([pause(8, 120.0)]))
    journal = tmp_path / "run" / "journal.jsonl"
    command = ["run", str(config), f"--run-dir={journal.parent}", f"--faults={faults}"]
    with launch([*command, *(f"--set={each}" for each in settings)]) as started:
        started.wait_for(
            journal, lambda: journal.exists() and '"event":"checkpoint"' in journal.read_text()
        )
        killed = started.descendants()
    assert wait_until_gone(killed, 30) == []
    saved = list_checkpoints(location)[0].manifest.id.step
    assert saved < 29

    run = run_job(tmp_path, overrides=settings)
    assert run.exit_code == 0, run.output
    assert [(each["step"], each["tier"]) for each in run.summary["restores"]] == [(saved, "shared")]
    assert list_checkpoints(location)[0].manifest.id.step == 29
    # SeaweedFS, unlike S3, still lists a folder after its last object is gone.
    files, root = open_location(location)
    assert [o for each in leftovers(location) for o in files.find(f"{root}/{each.folder}")] == []
    check_comparison(run.directory, run_job(tmp_path / "calm", overrides=ONE_PIECE).directory, 1e-9)
