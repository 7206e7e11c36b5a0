"""`everstep inject` and `everstep chaos`."""

import json
import os
import subprocess

import pytest
import yaml
from typer.testing import CliRunner

from everstep.elastic.faults.campaign import KINDS, LEFT_OUT
from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.network import NetworkRefused, check_network
from everstep.trainer.cli.main import app
from tests.e2e.torchrun.jobs import Job, until
from tests.own_loop.jobs.paced import PACED
from tests.support.launcher import EVERSTEP, launch

pytestmark = pytest.mark.chaos


def test_faults_are_injected_into_a_job_that_runs(tmp_path):
    job = Job(tmp_path).write(health={"quarantine_max_seconds": 0.01})

    def call(command, words):
        return CliRunner().invoke(app, [command, str(job.run_dir), *words.split()])

    with launch(["run", *job.words], PACED) as started:
        job.trains_on(0, 1)
        for words, says in {
            "sigkill --slot 1.0": "Add --yes",
            "sigkill --yes": "Give one of --slot",
            "sigkill --yes --slot 1.5": "has no index 5",
            "melt --yes --slot 1.0": "must be one of sigkill",
            "sigkill --yes --slot 1.0 --at-step 1": "Give a number above",
            "sigkill --yes --component controller": "store.kind: etcd",
        }.items():
            refused = call("inject", words)
            assert refused.exit_code == 2 and says in refused.output, refused.output
        assert not call("inject", "xid --yes --slot 1.0 --arg code=79 --heal-at-step 0").exit_code
        assert until(lambda: job.entries("failure"))[0]["device"] == "node1/0"
        found = call("chaos", "--yes --kinds nofile,bitflip --faults 1 --mtbf 0 --json")
        report = json.loads(found.stdout)
        assert (found.exit_code, report["all"]["found"], [*report["left_out"]]) == (
            0,
            1,
            ["bitflip"],
        )
        started.process.terminate()
        started.process.communicate()
    assert "is over" in call("inject", "sigkill --yes --slot 1.0").output
    job.check_like_calm()


@pytest.mark.parametrize("seed", [7, 8, 9, 10])
def test_a_campaign_injects_every_kind_twice(tmp_path, seed):
    try:
        check_network()
    except NetworkRefused as error:
        pytest.skip(str(error))
    job = Job(tmp_path).write(
        replicas=3,
        parallel={"tensor": 2, "replicas": 3},
        health={"progress_floor_seconds": 4, "agent_timeout_seconds": 3},
        store={"kind": "etcd"},
        faults={"partitions": True},
        checkpoint={"local": {"directory": str(tmp_path / "scratch"), "every_steps": 20}},
    )
    words = f"--kinds everything --faults {2 * len(KINDS)} --mtbf 0.1s --seed {seed} --json"
    # Cores may be unequal, and a worker that stays on the slower one is a straggler.
    cores = sorted(os.sched_getaffinity(0))
    on_one = "taskset", "-c", str(cores[seed % len(cores)])
    found = subprocess.run(
        [*on_one, EVERSTEP, "chaos", *job.words, *words.split()], stdout=subprocess.PIPE
    )
    report = json.loads(found.stdout)
    print(report["all"])
    assert found.returncode == 0 and report["left_out"] == LEFT_OUT, report
    assert {name: row["found"] for name, row in report["kinds"].items()} == dict.fromkeys(KINDS, 2)
    (tmp_path / "again.yaml").write_text(yaml.safe_dump(report["faults"]))
    assert len(load_faults(tmp_path / "again.yaml")) == 2 * len(KINDS)
    job.check_like_calm()
    assert report["all"]["wrongly_blamed"] == report["all"]["false_alarms"] == 0, report["kinds"]
