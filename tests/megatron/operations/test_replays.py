"""Replaying or redoing a healthy step changes no bit of stock Megatron's training."""

from functools import partial

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support import PROGRAMS
from tests.megatron.support.bridge_jobs import STOCK, run_recipe
from tests.megatron.support.flags import MTP, RECOMPUTED, TP2, VIRTUAL
from tests.megatron.support.forced_replays import force_replays, replays_of
from tests.megatron.support.fp8 import DELAYED, GATHER, MXFP8
from tests.megatron.support.installation import PLAIN
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job
from tests.megatron.support.layouts import EXPERTS
from tests.megatron.support.reruns import anomalies, wrong

LIVELY = PROGRAMS / "pretrain_lively.py"
SHORT = "--train-iters 7 --eval-iters 0"
DENSE = f"{SMALL} {TUNED}"
MOCK = "--mock-data --tokenizer-type NullTokenizer --no-create-attention-mask-in-dataloader"
UNCHECKED = "--no-check-for-nan-in-loss-and-grad"
GRAPHS = f"--te-rng-tracker {UNCHECKED} --cuda-graph-warmup-steps 1 --cuda-graph-impl"
JOBS = {
    "dense": DENSE,
    "virtual stages": f"{DENSE} {VIRTUAL}",
    "MXFP8 weights": f"{MXFP8} {GATHER}",
    "experts": f"{DENSE} {EXPERTS} --expert-model-parallel-size 2",
    "delayed scaling": DELAYED,
    "delayed scaling with FP8 weights": f"{DELAYED} {GATHER}",
    "live generators": f"{DENSE} --te-rng-tracker",
    "the engine's layer graphs": f"{DENSE} {GRAPHS} transformer_engine",
    "Megatron's layer graphs": f"{DENSE} {GRAPHS} local",
    "TP2, recomputation and MTP": f"{DENSE} {TP2} --sequence-parallel {RECOMPUTED} {MTP} {MOCK}",
    "Megatron's checks off": f"{SMALL} --bf16 {UNCHECKED} --rerun-mode disabled",
}


def run_both(stock, folder, flags, *, redoes=True, **options):
    options["transformer_engine"] = True
    job = run_job(folder, flags, SHORT, patches=[partial(force_replays, redoes=redoes)], **options)
    reference = stock(flags, SHORT, ranks=2, **options)
    check_same_bits(job, reference)
    assert len(job.processes) == 1
    replays = replays_of(job)
    assert [(it["why"], it["has_untracked_state"]) for it in replays] == [("", False)] * 6
    assert all(it["readings"] > 1 for it in replays)
    return job, reference, replays


def logged_lines(folder):
    """Megatron's lines of the iterations from the losses on, which include the auxiliary ones."""
    lines = (line for log in folder.glob("*.log") for line in log.read_text().splitlines())
    return {line.partition("global batch size")[2] for line in lines if "consumed samples" in line}


@pytest.mark.chaos
@pytest.mark.parametrize("name", JOBS)
def test_replays_keep_the_bits_of_a_stock_model(stock, tmp_path, name):
    script = {"script": PLAIN} if "MTP" in name else {}
    job, reference, replays = run_both(stock, tmp_path, JOBS[name], **script)
    assert all(it["is_same"] and not it["has_own_code"] for it in replays)
    assert logged_lines(job.run.directory / "logs") == logged_lines(reference.folder) != set()


def test_replays_keep_the_counts_generators_and_averages_of_a_models_hooks(stock, tmp_path):
    job, reference, replays = run_both(stock, tmp_path, JOBS["experts"], script=LIVELY)
    assert all(it["is_same"] and it["has_own_code"] for it in replays)
    assert logged_lines(job.run.directory / "logs") == logged_lines(reference.folder) != set()
    for name in "counts-0.json", "counts-1.json":
        assert (tmp_path / name).read_text() == (reference.folder / name).read_text()


@pytest.mark.chaos
def test_a_replay_with_other_bits_leaves_the_first_result(stock, tmp_path, monkeypatch):
    monkeypatch.setenv("OTHER_ORDER", "1")
    *_, replays = run_both(stock, tmp_path, DENSE, redoes=False, script=LIVELY)
    assert not any(it["is_same"] for it in replays)


@pytest.mark.chaos
def test_replays_keep_the_bits_of_a_padded_batch_on_fewer_replicas(tmp_path):
    flags = DENSE, SHORT, "--global-batch-size 6"
    options = {"gpus": 3, "faults": [kill(1, "backward", 2)], "transformer_engine": True}
    job = run_job(tmp_path / "replayed", *flags, patches=[force_replays], **options)
    reference = run_job(tmp_path / "plain", *flags, **options)
    assert [len(plan["degrees"]) for plan in job.entries("plan")] == [3, 2]
    assert [it["why"] for it in replays_of(job)] == [""] * 6
    assert not bit_differences(job.ranks, reference.ranks, from_step=2)


@pytest.mark.chaos
def test_replays_keep_the_bits_of_a_recipe_of_bridge(stock, tmp_path):
    job = run_recipe(tmp_path, patches=[force_replays])
    check_same_bits(job, stock(ranks=2, **STOCK))
    assert [(it["why"], it["has_own_code"]) for it in replays_of(job)] == [("", False)] * 6


@pytest.mark.chaos
def test_a_redo_leaves_no_nan_in_fp8_scales_expert_biases_or_logged_losses(stock, tmp_path):
    flags = DELAYED, EXPERTS, "--expert-model-parallel-size 2", SHORT
    faults = [wrong(2, 1), wrong(4, 0, gradients_only=True)]
    job = run_job(tmp_path, *flags, faults=faults, transformer_engine=True)
    check_same_bits(job, reference := stock(*flags, ranks=2, transformer_engine=True))
    assert [it["diagnosis"] for it in job.entries("anomaly")] == ["transient"] * 2
    assert len(job.processes) == 1
    assert logged_lines(job.run.directory / "logs") == logged_lines(reference.folder)


@pytest.mark.chaos
def test_masked_logits_cause_no_replay_and_hide_no_error(stock, tmp_path):
    options = {"script": PROGRAMS / "pretrain_with_masked_logits.py"}
    fault = kill(4, "forward", kind="spike", args={"factor": 1e30, "gradients_only": True})
    job = run_job(tmp_path, *TINY, gpus=1, faults=[fault], **options)
    check_same_bits(job, stock(*TINY, ranks=1, **options))
    assert anomalies(job) == [(4, "transient", "redo", "node0/0")], job.run.output
    # Six steps, two replays and a redo have two microbatches each.
    assert len((tmp_path / "calls").read_text()) == 2 * (6 + 3)


def exhaust_memory_in_replays():
    """A patch: no replay has the GPU memory for its passes."""
    import torch

    from everstep.trainer.features.numerics.replay.tape import Tape

    def forward_step(*_):
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")

    Tape.player = lambda *_, **__: forward_step


@pytest.mark.chaos
def test_a_job_whose_replays_lack_memory_trains_on_without_them(stock, tmp_path):
    flags = *TINY, "--rerun-mode disabled"
    patches = [force_replays, exhaust_memory_in_replays]
    job = run_job(tmp_path, *flags, gpus=1, patches=patches, options="--max-restarts 0")
    check_same_bits(job, stock(*flags, ranks=1))
    assert [it["feature"] for it in job.entries("bans")[-1]["bans"]] == ["replays inside a step"]
    assert not job.entries("failure")
