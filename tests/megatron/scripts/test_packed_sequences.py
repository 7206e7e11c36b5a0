"""Fine-tuning with packed sequences continues after a failure, and uneven work is no straggler."""

from functools import partial

import pytest
import torch

from tests.add_ons import add_on
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support.guests import check_like_stock, degrees
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.numbered import FLAGS, WRAPPER, assert_same_training
from tests.megatron.support.numbered import SCRIPT as UNPACKED
from tests.megatron.support.packed import OPTIONS, PACKED, SFT

pytestmark = pytest.mark.chaos

VARLEN = f"{PACKED} --use-varlen-dataset --calculate-per-token-loss --max-seqlen-per-dp-cp-rank 32"


def on_a_spare(stock, folder, flags, **kwargs):
    faults = [kill(3, "backward", 1)]
    job = run_job(folder, flags, TUNED, gpus=3, spares=1, faults=faults, **OPTIONS, **kwargs)
    check_same_bits(job, stock(flags, TUNED, ranks=2, **OPTIONS))
    assert job.entries("plan")[-1]["action"] == "SWAP_SPARE"
    return job


def test_sft_continues_on_a_spare(stock, tmp_path):
    on_a_spare(stock, tmp_path, SFT)


def record_random_states():
    from everstep.trainer.features.snapshots.training_state.state import TrainingState

    load = TrainingState.load_random_states

    def loading(state):
        load(state)
        torch.save(torch.cuda.get_rng_state(), f"random-{torch.distributed.get_rank()}")

    TrainingState.load_random_states = loading


def test_each_replica_gets_its_own_random_state_back(stock, tmp_path):
    """On GPUs, unequally many tokens make the states differ. The emulator needs a flag."""
    flags = f"{VARLEN} --data-parallel-random-init"
    job = on_a_spare(stock, tmp_path, flags, patches=[record_random_states])
    assert not torch.equal(*(torch.load(tmp_path / f"random-{rank}") for rank in (0, 1)))
    tokens = {line["tokens"] for line in job.run.steps}
    assert len(tokens) > 1 and max(tokens) <= 8 * 16


@pytest.mark.parametrize("mode", ["token-weighted", "microbatch"])
def test_sft_continues_on_fewer_replicas(stock, tmp_path, mode):
    flags = SFT, "--hidden-dropout 0 --attention-dropout 0 --adam-eps 1e-3 --global-batch-size 6"
    flags += (f"--sft-loss-log-mode {mode}",)
    job = run_job(tmp_path, *flags, gpus=3, faults=[kill(2, "backward", 1)], **OPTIONS)
    assert degrees(job) == [[1, 1, 1], [1, 1]]
    check_like_stock(job, stock(*flags, ranks=3, **OPTIONS))
    assert {line["tokens"] for line in job.run.steps} == {6 * 16}


def test_megatron_0_19_has_the_same_validation_loss_on_fewer_replicas(tmp_path):
    """With --sft it takes the mean over microbatches, of which one is padding here."""
    flags = FLAGS, "--sft --global-batch-size 6 --train-iters 2"
    run = partial(run_stock, transformer_engine=True, checkout=add_on("megatron19"))
    full = run(tmp_path / "full", *flags, script=UNPACKED, ranks=3)
    fewer = run(
        tmp_path / "fewer", 3, UNPACKED, *flags, script=WRAPPER, ranks=2, with_everstep=True
    )
    assert_same_training(full, fewer)


def multiply_attention(times):
    """A patch: rank 1 has so many times the work in attention, as with longer conversations."""
    from everstep.trainer.features.hangs.watch import RankMonitor

    time_model = RankMonitor.time_model

    def repeated(forward, *args, **kwargs):
        with torch.no_grad():
            for _ in range(times - 1):
                forward(*args, **kwargs)
        return forward(*args, **kwargs)

    def timing(watch, chunks):
        for name, module in chunks[0].named_modules():
            if name.endswith(".core_attention") and torch.distributed.get_rank() == 1:
                module.forward = partial(repeated, module.forward)
        time_model(watch, chunks)

    RankMonitor.time_model = timing


@pytest.mark.parametrize(
    ("flags", "options", "named"),
    [(SFT, OPTIONS, set()), (SMALL, OPTIONS | {"script": UNPACKED}, {"node0/1"})],
    ids=["packed", "not packed"],
)
def test_more_work_is_a_slow_gpu_only_if_samples_are_alike(tmp_path, flags, options, named):
    flags += " --train-iters 20 --eval-iters 0 --global-batch-size 4"
    settings = ["health.straggler_seconds=0.1", "health.report_seconds=0.2"]
    patches = [partial(multiply_attention, 10)]
    job = run_job(tmp_path, flags, settings=settings, patches=patches, **options)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert {each["device"] for each in job.entries("straggler")} == named
