"""`everstep inject` and `everstep chaos` on a running job."""

import json
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.commands import FORGIVING, note_runner
from tests.megatron.support.jobs import check_same_bits, kill, run_job

pytestmark = pytest.mark.chaos

FLAGS = SMALL, TUNED, LOCAL_LAYERS


@pytest.mark.parametrize(
    ("kinds", "faults", "left_out", "flags"),
    [
        ("raise,nan_loss,bitflip", 2, "bitflip", ""),
        ("storage", 3, "disk_unreadable", "--save saved --save-interval 10"),
    ],
)
def test_a_campaign_finds_its_faults(tmp_path, kinds, faults, left_out, flags):
    def call(command, words):
        return CliRunner().invoke(app, [command, str(tmp_path / "run"), *words.split()])

    def strike():
        steps = tmp_path / "run/steps.jsonl"
        try:
            until(lambda: steps.exists() and steps.stat().st_size)
            campaign = f"--yes --kinds {kinds} --faults {faults} --mtbf 0 --json"
            return call("inject", "skip_collective --yes --slot 1.0"), call("chaos", campaign)
        finally:
            psutil.Process(int((tmp_path / "runner").read_text())).children()[0].terminate()

    # The job gets this thread, as the fork server ends with the thread that started it.
    with ThreadPoolExecutor(1) as thread:
        striking = thread.submit(strike)
        endless = "--train-iters 100000 --eval-interval 100000"
        run_job(tmp_path, *FLAGS, endless, flags, settings=FORGIVING, patches=[note_runner])
    refused, found = striking.result()

    assert refused.exit_code == 2 and "but it must be one of" in refused.output
    report = json.loads(found.stdout)
    assert report["passed"], found.output
    assert (report["all"]["found"], report["all"]["wrongly_blamed"]) == (faults, 0)
    assert [*report["left_out"]] == [left_out]


def test_a_node_a_gpu_and_a_rank_after_its_save(stock, tmp_path):
    flags = *FLAGS, "--pipeline-model-parallel-size 2 --train-iters 12"
    faults = [
        # The second stage cannot begin its forward pass without the first.
        {**kill(2, "forward", heal_at_step=0), "target": {"node": 0}},
        kill(4, "checkpoint", heal_at_step=0, args={"during": "sealed"}),
        kill(6, "forward", stage=1, kind="xid", args={"code": 79}),
    ]
    saves = "--save saved --save-interval 5"
    job = run_job(tmp_path, *flags, saves, nodes=2, spares=2, faults=faults, settings=FORGIVING)

    fired = [(each["fault"], each["step"]) for each in job.entries("fault_injected")]
    assert fired == [(1, 2), (1, 2), (2, 4), (3, 6)]
    assert [each["fault"] for each in job.entries("failure")] == [1, 1, 2, 3]
    check_same_bits(job, stock(*flags, ranks=2))
