"""By default, a spare builds the job's model from the recorded flags, and then takes a rank."""

import os
import signal

import pytest

from everstep.trainer.tools.emulator import start_costs
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support import PROGRAMS
from tests.megatron.support.bad_data import write_text
from tests.megatron.support.bridge_jobs import STOCK, run_recipe, write_base
from tests.megatron.support.installation import PLAIN
from tests.megatron.support.jobs import check_same_bits, run_job
from tests.megatron.support.layouts import EXPERTS
from tests.megatron.support.spares import (
    chaos,
    check_warm_spare_joined,
    losing,
)

OPTIONS = {"script": PROGRAMS / "pretrain_with_effects.py", "transformer_engine": True}
FLAGS = f"{SMALL} {TUNED} --global-batch-size 4 --position-embedding-type rope"

OWN_READER = """
from megatron.core.datasets import indexed_dataset

class Backwards(indexed_dataset._MMapBinReader):
    def read(self, **where):
        return super().read(**where)[::-1]

indexed_dataset._MMapBinReader = Backwards
"""


@pytest.fixture
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv(start_costs.LEDGER, str(tmp_path / "ledger"))
    # The script dies if a warm-up runs it.
    monkeypatch.setenv("WARM_UP_TROUBLE", "crash")
    return tmp_path / "ledger"


def by_default(ranks, *patches, **target):
    options = losing(ranks, **target) | {"settings": []}
    return options | {"patches": [*options["patches"], *patches, start_costs.install]}


def check_spare_paid_in_advance(job, ledger, degree=1, loader="data-loader"):
    check_warm_spare_joined(job)
    (spare,) = {*job.processes[-1].values()} - {*job.processes[0].values()}
    names = [line.split()[1] for line in ledger.read_text().splitlines()]
    paid = {name.removesuffix(f"-of-{spare}") for name in names if name.endswith(f"-of-{spare}")}
    assert paid == {"context", "warm-set-up", f"warm-tp{degree}", loader, "first-batch"}


@pytest.mark.parametrize(
    ("flags", "ranks", "target"),
    [
        pytest.param("--pipeline-model-parallel-size 2", 2, {"stage": 1}, id="pipeline"),
        chaos(
            "experts and TP",
            f"{EXPERTS} --expert-model-parallel-size 2 --tensor-model-parallel-size 2 "
            "--sequence-parallel",
            4,
            {"replica": 1, "slot": 1},
        ),
        chaos(
            "virtual stages",
            "--pipeline-model-parallel-size 2 --num-layers 4 "
            "--num-layers-per-virtual-pipeline-stage 1",
            2,
            {"stage": 0},
        ),
        chaos("local layers", LOCAL_LAYERS, 1, {}),
        chaos("FP8", "--fp8-format hybrid --fp8-amax-history-len 4", 1, {}),
    ],
)
def test_a_spare_pays_for_its_model_in_advance(stock, tmp_path, ledger, flags, ranks, target):
    job = run_job(tmp_path, FLAGS, flags, **by_default(ranks, **target), **OPTIONS)
    check_spare_paid_in_advance(job, ledger, degree=2 if "tensor-model" in flags else 1)
    check_same_bits(job, stock(FLAGS, flags, ranks=ranks, **OPTIONS))


@pytest.mark.chaos
@pytest.mark.parametrize("has_adapters", [False, True])
def test_a_spare_warms_up_from_the_config_of_bridge(stock, tmp_path, ledger, has_adapters):
    given = f"peft=LoRA base={write_base(tmp_path)}" if has_adapters else ""
    job = run_recipe(tmp_path, given, **by_default(2, replica=1))
    check_spare_paid_in_advance(job, ledger)
    check_same_bits(job, stock(given, ranks=2, **STOCK))


@pytest.mark.parametrize(
    ("script", "replica", "loader"),
    [
        chaos("rank 0", PLAIN, 0, "warm-data-loader"),
        chaos("rank 1", PLAIN, 1, "warm-data-loader"),
        chaos("patched reader", "own_reader", 1, "data-loader"),
    ],
)
def test_a_spare_opens_the_files_that_megatron_itself_reads(
    stock, tmp_path, ledger, script, replica, loader
):
    if script == "own_reader":
        text = PLAIN.read_text().replace("def main(", f"{OWN_READER}def main(")
        (script := tmp_path / "own_reader.py").write_text(text)
    for number in 0, 1:
        (folder := tmp_path / str(number)).mkdir()
        write_text(folder, range(10 * number))
    flags = f"""{FLAGS} --tokenizer-type NullTokenizer --vocab-size 256 --split 1,0,0 --eval-iters 0
    --data-path 1 {tmp_path}/0/text 2 {tmp_path}/1/text --data-cache-path indexes"""
    options = OPTIONS | {"script": script}
    job = run_job(tmp_path / "job", flags, **by_default(2, replica=replica), **options)
    check_spare_paid_in_advance(job, ledger, loader=loader)
    check_same_bits(job, stock(flags, ranks=2, **options))


def die_in_warm_up():
    from everstep.trainer.features.warm_up import made_up

    made_up._loss = lambda *_: os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.chaos
def test_a_kill_of_the_warming_process_leaves_a_cold_spare(stock, tmp_path):
    job = run_job(tmp_path, FLAGS, **by_default(1, die_in_warm_up), **OPTIONS)
    check_same_bits(job, stock(FLAGS, **OPTIONS))
    (warmed,) = job.entries("spare_warmed")
    assert "SIGKILL" in warmed["why_not"]
    assert len(job.entries("failure")) == 1
