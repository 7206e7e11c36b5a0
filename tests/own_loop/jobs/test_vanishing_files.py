"""The launcher passes on the contents of the user's files, which may be pipes or deleted."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import yaml

from tests.support.launcher import ONE_PIECE, SMALL_JOB, launch, pause


@pytest.mark.chaos
def test_configuration_and_faults_may_come_from_pipes(tmp_path: Path) -> None:
    config, faults = tmp_path / "config", tmp_path / "faults"
    contents = {config: SMALL_JOB, faults: [pause(3, seconds=0.1)]}
    for pipe in contents:
        os.mkfifo(pipe)
    settings = [part for each in (*ONE_PIECE, "store.kind=etcd") for part in ("--set", each)]
    run = ["run", str(config), *settings, "--faults", str(faults)]
    with launch([*run, "--run-dir", str(tmp_path / "run")]) as started:
        for pipe, content in contents.items():
            pipe.write_text(yaml.safe_dump(content))
            pipe.unlink()
        output = started.output.read()
        assert started.process.wait() == 0, output
    assert '"fault_injected"' in (tmp_path / "run" / "journal.jsonl").read_text()
