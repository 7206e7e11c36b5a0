"""Stock Megatron repeats itself bit for bit. Only then does a difference from it mean something."""

import subprocess
import sys
from dataclasses import dataclass
from functools import partial

import pytest

from everstep.trainer.tools.emulator import reports
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.gpu.stock_megatron.oracle import FOCAL, LIMIT_SECONDS, rank_variables, run_stock, words
from tests.gpu.stock_megatron.results import (
    TRACES,
    bit_differences,
    read_run,
    reports_beyond,
    trace_differences,
)

SAVED_AT, STEPS = 3, 6


@dataclass(frozen=True)
class Job:
    flags: str
    tuning: str = TUNED
    transformer_engine: bool = True
    reported: frozenset[str] = frozenset()

    def run(self, stock, *more):
        flags = (SMALL, self.tuning, self.flags, *more)
        return stock(*flags, ranks=4, transformer_engine=self.transformer_engine, traces=True)

    def saving(self, stock):
        return self.run(stock, f"--save saved --save-interval {SAVED_AT}")

    def resumed(self, stock, *more):
        saved = self.saving(stock).folder / "saved"
        return self.run(stock, f"--load {saved} --ckpt-step {SAVED_AT}", *more)


MAIN = Job("--tensor-model-parallel-size 2 --sequence-parallel")
OTHERS = {
    # With torch's Adam, megatron-core 0.21 cannot load a checkpoint of the distributed optimizer.
    "local layers": Job(
        f"--tensor-model-parallel-size 2 {LOCAL_LAYERS}",
        tuning="--bf16 --overlap-grad-reduce",
        transformer_engine=False,
    ),
    "virtual stages": Job(
        "--num-layers 4 --pipeline-model-parallel-size 2 --num-layers-per-virtual-pipeline-stage 1"
    ),
    "experts": Job(
        """--num-experts 4 --expert-model-parallel-size 2 --moe-grouped-gemm --disable-bias-linear
        --moe-token-dispatcher-type alltoall --moe-aux-loss-coeff 0.01 --swiglu"""
    ),
    # Transformer Engine makes the random state of attention on a side stream, and frees it after
    # the backward pass without `record_stream`. That stream waits before it allocates again.
    "context parallelism": Job("--context-parallel-size 2", reported=frozenset({"FREED"})),
}
each_job = pytest.mark.parametrize(
    "job",
    [
        pytest.param(MAIN, id="TP2 x DP2"),
        *(pytest.param(job, id=name, marks=pytest.mark.chaos) for name, job in OTHERS.items()),
    ],
)


@each_job
def test_two_runs_have_the_same_bits_and_operators(stock, job, tmp_path):
    first, second = job.saving(stock), job.saving(partial(run_stock, tmp_path))
    assert list(first.steps) == list(range(1, STEPS + 1))
    assert first.losses[-1] < first.losses[0] - 0.1
    assert all(rank.weights and rank.optimizer_state for rank in first.ranks)
    assert bit_differences(first, second) == []
    assert trace_differences(first, second) == []
    assert {each.kind for each in first.reports} == job.reported
    assert reports_beyond(first, second.reports) == []


@each_job
def test_a_run_resumes_from_its_checkpoint_with_the_same_bits(stock, job):
    whole, resumed = job.saving(stock), job.resumed(stock)
    assert list(resumed.steps) == list(range(SAVED_AT + 1, STEPS + 1))
    assert bit_differences(whole, resumed, from_step=SAVED_AT + 1) == []
    # The first step of a process has operators of its own.
    assert trace_differences(whole, resumed, from_step=SAVED_AT + 1) != []
    assert trace_differences(whole, resumed, from_step=SAVED_AT + 2) == []
    assert reports_beyond(whole, resumed.reports) == []


def test_other_dropout_masks_show_in_losses_weights_and_moments(stock):
    resumed = MAIN.resumed(stock, "--no-load-rng")
    found = "\n".join(bit_differences(MAIN.saving(stock), resumed, from_step=SAVED_AT + 1))
    assert f"rank 3, step {SAVED_AT + 1}" in found
    assert "rank 3, weights: decoder.layers.0.mlp.linear_fc1.weight" in found
    assert ":exp_avg_sq" in found


def test_the_optimizer_shards_of_the_replicas_add_up_to_the_weights(stock):
    replicas = MAIN.saving(stock).ranks[::2]
    for name, weight in replicas[0].weights.items():
        shards = [each.optimizer_state.get(f"{name}:master") for each in replicas]
        master = [value for each in shards if each is not None for value in each.to(weight.dtype)]
        assert master == list(weight.flatten()), name


def test_the_trace_has_the_backward_pass_and_overlapped_collectives(stock):
    for rank in MAIN.saving(stock).ranks:
        trace = rank.traces[STEPS]
        names = [each.name for each in trace]
        backward = [at for at, name in enumerate(names) if name == "_log_softmax_backward_data"]
        assert len(backward) == 2, "there are two microbatches"
        gradient_sync = [
            at
            for at, each in enumerate(trace)
            if each.name == "NCCL's reduce_scatter" and each.reads[0].startswith("Float")
        ]
        assert all(trace[at].stream != 0 for at in gradient_sync)
        last_matmul = max(at for at, name in enumerate(names) if name == "mm")
        assert backward[-1] < gradient_sync[0] < last_matmul
        assert "synchronize" in names


@pytest.mark.chaos
def test_forked_ranks_have_the_bits_of_ranks_that_torchrun_starts(stock, tmp_path):
    torchrun = [sys.executable, *words("-m torch.distributed.run --nproc-per-node 4")]
    torchrun += words("--rdzv-backend c10d --rdzv-endpoint 127.0.0.1:0 --local-addr 127.0.0.1")
    command = [*torchrun, "-m", "tests.gpu.stock_megatron.rank", tmp_path, FOCAL]
    command += words(SMALL, TUNED, MAIN.flags)
    reported = tmp_path / "reports.jsonl"
    environment = rank_variables(transformer_engine=True) | {reports.VARIABLE: str(reported)}
    environment[TRACES] = "1"
    with subprocess.Popen(command, env=environment, cwd=tmp_path) as process:
        try:
            assert process.wait(LIMIT_SECONDS) == 0
        finally:
            process.terminate()  # torchrun ends its workers for this signal.
    started, forked = read_run(tmp_path, 4), MAIN.run(stock)
    assert bit_differences(started, forked) == trace_differences(started, forked) == []
    assert reports.read_reports(reported) == []
