"""Spares and new pipeline stages run the script alone, leave no trace, and then take a rank."""

import json
import re
from functools import partial
from pathlib import Path

import pytest

from everstep.trainer.features.warm_up import payoff
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support import PROGRAMS, bad_data, mimo
from tests.megatron.support.bridge_jobs import STOCK, run_recipe, write_base
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import FULLY_SHARDED
from tests.megatron.support.installation import find_optional_packages
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.layouts import EXPERTS
from tests.megatron.support.loggers import LOGGERS
from tests.megatron.support.spares import (
    WITH_SCRIPT,
    chaos,
    check_no_trace,
    check_warm_spare_joined,
    losing,
    treat_job_as_long,
    wait_before_step_4,
)

SCRIPT = PROGRAMS / "pretrain_with_effects.py"
OPTIONS = {"script": SCRIPT, "transformer_engine": True}
FLAGS = f"{SMALL} {TUNED} --global-batch-size 4 --position-embedding-type rope"
STAGES = "--pipeline-model-parallel-size 3 --num-layers 3"
TWO_STAGES = "--pipeline-model-parallel-size 2"


@pytest.mark.parametrize(
    ("flags", "ranks", "target"),
    [
        pytest.param(STAGES, 3, {"stage": 1}, id="three kinds of stage"),
        chaos(
            "experts and TP",
            f"{EXPERTS} --expert-model-parallel-size 2 --tensor-model-parallel-size 2 "
            "--sequence-parallel --num-workers 1",
            4,
            {"replica": 1, "slot": 1},
        ),
    ],
)
def test_a_warm_spare_takes_a_lost_rank(stock, tmp_path, flags, ranks, target):
    saves = "--save saved --load saved --save-interval 3 --log-progress"
    job = run_job(tmp_path, FLAGS, flags, saves, **losing(ranks, **target), **OPTIONS)
    check_warm_spare_joined(job)
    check_same_bits(job, stock(FLAGS, flags, ranks=ranks, **OPTIONS))
    assert (tmp_path / "saved/progress.txt").read_text().count("Starting job") == 2
    assert have_stages_warmed_up(job) == (flags == STAGES)


def have_stages_warmed_up(job):
    record = job.run.directory / "logs" / payoff.FILE
    return record.exists() and json.loads(record.read_text())["has_warmed_up"]


@pytest.mark.chaos
@pytest.mark.parametrize(("trouble", "why"), [("program", "runs touch"), ("crash", "SIGKILL")])
def test_stages_start_plainly_after_a_failed_warm_up(stock, tmp_path, monkeypatch, trouble, why):
    monkeypatch.setenv("WARM_UP_TROUBLE", trouble)
    job = run_job(tmp_path, FLAGS, TWO_STAGES, settings=WITH_SCRIPT, **OPTIONS)
    check_same_bits(job, stock(FLAGS, TWO_STAGES, ranks=2, **OPTIONS))
    assert re.search(f"started without a warm-up, because .*{why}", job.run.output)
    assert len(job.entries("plan")) == 1 and not job.entries("failure")
    check_no_trace(job)


@pytest.mark.chaos
def test_stages_start_again_if_a_warm_up_has_broken_the_script(stock, tmp_path, monkeypatch):
    monkeypatch.setenv("WARM_UP_TROUBLE", "leftover")
    job = run_job(tmp_path, FLAGS, TWO_STAGES, settings=WITH_SCRIPT, **OPTIONS)
    check_same_bits(job, stock(FLAGS, TWO_STAGES, ranks=2, **OPTIONS))
    assert len(job.entries("plan")) == 2
    assert not job.entries("failure") and not job.entries("script_error")


@pytest.mark.chaos
def test_stages_warm_up_only_with_data_indexes_and_while_it_pays(tmp_path):
    bad_data.write_text(tmp_path, range(0))
    flags = TWO_STAGES, "--num-layers 2 --exit-interval 3"
    start = partial(bad_data.train, tmp_path, *flags, settings=WITH_SCRIPT)
    first = start()
    assert "has yet to build its data indexes" in first.run.output
    assert [*tmp_path.glob("job/indexes/*_index.npy")]

    second = start()
    assert have_stages_warmed_up(second), second.run.output

    record = first.run.directory / "logs" / payoff.FILE
    record.write_text(json.dumps({"in_turn": 50, "side_by_side": 100, "has_warmed_up": False}))
    third = start()
    assert not have_stages_warmed_up(third), third.run.output
    assert [line["step"] for line in third.run.steps] == [*range(9)]


@pytest.mark.chaos
def test_a_spare_may_only_make_its_imports(stock, tmp_path, monkeypatch):
    monkeypatch.setenv("WARM_UP_TROUBLE", "crash")
    options = losing(2) | {"settings": ["megatron.warm_up=imports"]}
    job = run_job(tmp_path, FLAGS, **options, **OPTIONS)
    check_warm_spare_joined(job)
    assert job.entries("ranks_kept")[-1]["kept_ranks"] == 1
    check_same_bits(job, stock(FLAGS, ranks=2, **OPTIONS))


@pytest.mark.chaos
def test_a_spare_warms_up_although_nothing_is_preloaded(stock, tmp_path):
    options = losing(3, stage=2)
    options["patches"].append(preload_nothing_in_spare)
    job = run_job(tmp_path, FLAGS, STAGES, **options, **OPTIONS)
    assert [each["why_not"] for each in job.entries("spare_warmed")] == [None]
    assert job.entries("ranks_kept")[-1]["warm_spares"] == 1
    check_no_trace(job)
    # A new interpreter lacks the recorder of the weights.
    reference = stock(FLAGS, STAGES, ranks=3, **OPTIONS)
    assert [line["loss"] for line in job.run.steps] == reference.losses


def preload_nothing_in_spare():
    from everstep.trainer.worker.standby import Standby

    preload = Standby._preload
    Standby._preload = lambda standby: standby.spec.member.device.index < 3 and preload(standby)


@pytest.mark.chaos
def test_a_spare_starts_its_loggers_only_as_the_real_last_rank(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path / "cache"))
    options = losing(2, stage=1)
    options["patches"].append(find_optional_packages)
    flags = FLAGS, LOGGERS, "--pipeline-model-parallel-size 2"
    check_warm_spare_joined(run_job(tmp_path, *flags, **options, **OPTIONS))
    for pattern in "curves/events.*", "wandb/offline-run-*":
        assert len([*tmp_path.glob(pattern)]) == 2


@pytest.mark.chaos
@pytest.mark.parametrize("has_adapters", [False, True])
def test_a_warm_spare_joins_a_recipe_of_bridge(stock, tmp_path, has_adapters):
    given = f"peft=LoRA base={write_base(tmp_path)}" if has_adapters else ""
    check_warm_spare_joined(job := run_recipe(tmp_path, given, **losing(2, replica=1)))
    assert job.entries("ranks_kept")[-1]["kept_ranks"] == 1
    check_same_bits(job, stock(given, ranks=2, **STOCK))


@pytest.mark.parametrize(
    ("flags", "options"),
    [
        chaos("FSDP", f"{SMALL} --bf16 {FULLY_SHARDED}", {"transformer_engine": True}),
        chaos("MIMO", f"{mimo.FLAGS} {TUNED} --modules apart --encoder-dp 1", mimo.OPTIONS),
    ],
)
def test_a_warm_spare_joins_other_kinds_of_job(stock, tmp_path, flags, options):
    check_warm_spare_joined(job := run_job(tmp_path, flags, **losing(2), **options))
    check_same_bits(job, stock(flags, ranks=2, **options))


@pytest.mark.chaos
def test_a_node_that_returns_is_warm_before_it_joins(stock, tmp_path):
    flags = SMALL, "--hidden-dropout 0 --attention-dropout 0 --adam-eps 1e-3 --train-iters 12"
    faults = [kill(2, "backward", 1, heal_at_step=3)]
    patches = [treat_job_as_long, partial(wait_for_growth, 7)]
    job = run_job(
        tmp_path,
        *flags,
        gpus=1,
        nodes=2,
        faults=faults,
        patches=patches,
        settings=WITH_SCRIPT,
        **OPTIONS,
    )
    check_warm_spare_joined(job)
    assert [len(plan["degrees"]) for plan in job.entries("plan")] == [2, 1, 2]
    reference = stock(*flags, ranks=2, **OPTIONS)
    assert [line["loss"] for line in job.run.steps] == pytest.approx(reference.losses, abs=1e-5)


@pytest.mark.chaos
@pytest.mark.parametrize(("trouble", "why"), [("program", "runs touch"), ("crash", "SIGKILL")])
def test_a_failed_warm_up_leaves_a_cold_spare(stock, tmp_path, monkeypatch, trouble, why):
    monkeypatch.setenv("WARM_UP_TROUBLE", trouble)
    job = run_job(tmp_path, FLAGS, **losing(1), **OPTIONS)
    check_same_bits(job, stock(FLAGS, **OPTIONS))
    (warmed,) = job.entries("spare_warmed")
    assert why in warmed["why_not"]
    assert len(job.entries("failure")) == 1
    assert job.entries("plan")[-1]["action"] == "SWAP_SPARE"
    check_no_trace(job)


@pytest.mark.chaos
def test_a_recovery_does_not_wait_for_a_warm_up(stock, tmp_path, monkeypatch):
    monkeypatch.setenv("WARM_UP_TROUBLE", "hang")
    job = run_job(
        tmp_path, FLAGS, **losing(1) | {"patches": [wait_for_start_of_warm_up]}, **OPTIONS
    )
    check_same_bits(job, stock(FLAGS, **OPTIONS))
    # The warm-up's deadline would have left an entry.
    assert not job.entries("spare_warmed")
    check_no_trace(job)


def wait_for_start_of_warm_up():
    from everstep.trainer.rank.rank import Rank

    warm_up, mark = Rank.warm_up, Path("warming")

    def marking(rank, order):
        mark.touch()
        warm_up(rank, order)

    Rank.warm_up = marking
    wait_before_step_4(lambda _: mark.exists())
