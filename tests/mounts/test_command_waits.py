"""A command without hooks falls silent in a stall, which the metrics show meanwhile."""

import time
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.mounts.jobs import MountedJob

PORT = 9400
SILENCE = 15
READS = "while cat shared/corpus; do echo $$ 0 $RANK >> ticks$NODE; sleep 0.5; done"


def hanging_nodes(job):
    with closing(HTTPConnection(job.hosts.address(0), PORT, timeout=30)) as connection:
        connection.request("GET", "/metrics")
        lines = connection.getresponse().read().decode().splitlines()
    found = (it for it in lines if it.startswith("everstep_storage_hanging_nodes "))
    return next((float(line.split()[1]) for line in found), None)


@pytest.mark.chaos
def test_stall_is_reported_while_it_lasts_and_its_silence_restarts_nothing(tmp_path):
    settings = f"health.silence_timeout_seconds={SILENCE}", f"metrics.port={PORT}"
    with MountedJob(tmp_path, 1, *settings) as job:
        job.hosts.join_switch()
        (job.storage.shared / "corpus").write_text("a sample\n")
        job.command = ["--no-python", "bash", "-c", READS]
        job.start()
        job.trains()
        job.wait_for(lambda: hanging_nodes(job) == 0)

        job.storage.set("stall")
        end = time.monotonic() + 2 * SILENCE
        job.wait_for(lambda: time.monotonic() > end and hanging_nodes(job) == 1)
        job.storage.heal()
        job.trains()
        job.wait_for(lambda: hanging_nodes(job) == 0 and job.files.entries("storage_answers"))
        assert not job.files.entries("quiesce")
