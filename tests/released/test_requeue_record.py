"""A Slurm job that a released version has requeued keeps its record after an upgrade."""

import json
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from everstep.elastic.allocation.slurm_job import SlurmJob

RECORDS = sorted(Path(__file__).parent.glob("*/megatron_loop/run/allocations/requeues.json"))


@pytest.mark.parametrize("path", RECORDS, ids=lambda path: path.parents[3].name)
def test_the_next_allocation_reads_every_stored_field(path: Path) -> None:
    stored = json.loads(path.read_text())
    a_minute_later = max(stored["bad_hosts"].values()) + 60
    clocks = Mock(wall=lambda: a_minute_later, monotonic=lambda: 0.0)
    environment = {"SLURM_JOB_ID": stored["slurm_job"], "SLURM_STEP_NUM_NODES": "3"}

    record = SlurmJob(environment, path.parents[1], clocks).record()

    assert msgspec.to_builtins(record).items() >= stored.items()
