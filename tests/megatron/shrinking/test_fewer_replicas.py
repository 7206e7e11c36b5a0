"""On fewer replicas, a job trains as stock Megatron does on all of them."""

import re

import pytest

from tests.gpu.conformance.catalog import NO_DROPOUT
from tests.gpu.stock_megatron.jobs import SMALL
from tests.gpu.stock_megatron.oracle import StockFailed, run_stock
from tests.megatron.support import PROGRAMS
from tests.megatron.support.flags import EXPERTS, MTP, PIPELINE, RECOMPUTED, SHARDED, VIRTUAL
from tests.megatron.support.numbered import (
    FORKED,
    Job,
    assert_same_training,
    differences,
    logged,
    seen_by_script,
)

CYCLIC = "--dataloader-type cyclic"


# Megatron ignores the random state in a checkpoint of another number of ranks.
DENSE = Job(f"{SHARDED} {CYCLIC} {NO_DROPOUT} --samples 50 --eval-global-batch-size 6")
# The expert bias follows only the signs of differences. It takes few tokens for padding to show.
MOE = Job(f"{EXPERTS} --num-experts 8 {MTP} {RECOMPUTED}", batch="--global-batch-size 6")
SAVING = "--save saved --save-interval 1"


@pytest.fixture(scope="module")
def dense(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dense")
    return DENSE.run_full(folder / "full", SAVING), DENSE.run_fewer(folder / "fewer", SAVING)


@pytest.fixture(scope="module")
def full_moe(tmp_path_factory):
    return MOE.run_full(tmp_path_factory.mktemp("moe"))


def test_a_dense_job_has_the_samples_log_and_weights_of_the_full_job(dense):
    full, fewer = dense
    assert logged(full)["iteration 3/", "consumed samples"] == 54
    assert logged(full)["end of training", "floating point operations"] > 0
    assert_same_training(full, fewer)


def test_padding_counts_in_no_auxiliary_loss_and_no_expert_bias(full_moe, tmp_path):
    names = {name for _, name in logged(full_moe)}
    assert {"load_balancing_loss", "seq_load_balancing_loss", "z_loss", "mtp_1 loss"} <= names
    assert full_moe.ranks[0].weights["decoder.layers.0.mlp.router.expert_bias"].any()
    assert_same_training(full_moe, MOE.run_fewer(tmp_path))


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("wrapper", "noticed"),
    [
        ("attach_loss", "gradient norm of step 1"),
        ("skip_padding", "router.expert_bias"),
        ("log_router_loss", "z_loss"),
        ("log_mtp_loss", "mtp_1 loss"),
    ],
)
def test_the_comparison_notices_padding_that_counts(full_moe, tmp_path, wrapper, noticed):
    fewer = MOE.run_fewer(tmp_path, PADDING_COUNTS_IN=wrapper)
    assert noticed in "\n".join(differences(full_moe, fewer))


def loading(run):
    return f"--load {run.folder / 'saved'} --ckpt-step 2"


def test_fewer_replicas_resume_from_a_checkpoint_of_the_full_job(dense, tmp_path):
    full, _ = dense
    resumed = DENSE.run_fewer(tmp_path, loading(full))
    assert list(resumed.steps) == [3]
    assert differences(full, resumed) == []


@pytest.mark.chaos
def test_stock_megatron_resumes_from_a_checkpoint_of_fewer_replicas(dense, tmp_path):
    full, fewer = dense
    resumed = DENSE.run_full(tmp_path, loading(fewer))
    assert list(resumed.steps) == [3]
    assert differences(full, resumed) == []


@pytest.mark.chaos
def test_the_same_number_of_replicas_also_gets_the_state_of_each_rank_back(dense, tmp_path):
    _, fewer = dense
    resumed = DENSE.run_fewer(tmp_path, loading(fewer))
    assert differences(fewer, resumed, tolerance=0) == []
    assert "will be ignored" not in (tmp_path / "rank-0.log").read_text()


PER_TOKEN = "--calculate-per-token-loss"
EP2 = "--expert-model-parallel-size 2"
PAIRS = {"full": 6, "fewer": 4, "batch": "--global-batch-size 6"}
JOBS = {
    "habits of forks": Job("--habit=imported_schedule --habit=clipped_values", script=FORKED),
    "a fork's sampler, evaluation and records": Job(
        f"{CYCLIC} --samples 50 --habit=reversed_samples --habit=own_evaluation "
        "--habit=counted_tokens",
        script=FORKED,
    ),
    "sums of a fork in a pipeline": Job(
        f"{PIPELINE} --habit=reduced_for_logging", script=FORKED, **PAIRS
    ),
    "two calls of the model": Job("--habit=two_calls", script=FORKED),
    "router jitter": Job(f"{EXPERTS} --moe-input-jitter-eps 0.1"),
    "generators for CUDA graphs": Job("--te-rng-tracker"),
    "more replicas": Job(NO_DROPOUT, full=2, fewer=3, batch="--global-batch-size 8"),
    "virtual stages in several groups": Job(
        f"{VIRTUAL} {RECOMPUTED}", full=6, fewer=4, batch="--global-batch-size 36"
    ),
    "per-token loss": Job(f"{EXPERTS} {MTP} {PER_TOKEN} --count-lengths"),
    "averaged reports": Job(f"--mean-loss {CYCLIC} --no-data-sharding --samples 47"),
    "loader workers, ramp and skipped iteration": Job(
        "--num-workers 1 --train-iters 5 --iterations-to-skip 2 --samples 200",
        batch="--step-batch-size-schedule 0:6,190:18",
    ),
    "one replica, default batch": Job("--ckpt-format torch", full=2, fewer=1, batch=""),
    "tensor parallelism": Job(
        f"{EXPERTS} --tensor-model-parallel-size 2 --sequence-parallel", **PAIRS
    ),
    "context parallelism": Job(f"{SHARDED} --context-parallel-size 2 --bf16", **PAIRS),
    # 6 microbatches over 2 replicas are 3, which the interleaved schedule refuses.
    "virtual stages": Job(
        f"{EXPERTS} {VIRTUAL} {SHARDED} --recompute-granularity selective --recompute-modules moe",
        full=6,
        fewer=4,
        batch="--global-batch-size 12",
    ),
    "expert parallelism": Job(
        f"{EXPERTS} {EP2} {SHARDED}", full=6, fewer=4, batch="--global-batch-size 12"
    ),
    "overlapped expert communication": Job(
        f"{EXPERTS} {EP2} --overlap-moe-expert-parallel-comm --bf16 {NO_DROPOUT}",
        full=6,
        fewer=4,
        batch="--global-batch-size 12",
    ),
}


@pytest.mark.chaos
@pytest.mark.parametrize("name", JOBS)
def test_other_jobs_train_as_at_full_size(name, tmp_path):
    job = JOBS[name]
    assert_same_training(job.run_full(tmp_path / "full"), job.run_fewer(tmp_path / "fewer"))


@pytest.mark.chaos
def test_recomputation_in_a_pipeline_knows_which_microbatch_is_padding(tmp_path):
    job = Job(f"{EXPERTS} {MTP} {PIPELINE} {RECOMPUTED}", **PAIRS)
    full = job.run_full(tmp_path / "full")
    assert_same_training(full, job.run_fewer(tmp_path / "fewer"))
    planted = job.run_fewer(tmp_path / "planted", PADDING_COUNTS_IN="backward")
    assert "decoder.layers.0.mlp.router.weight" in differences(full, planted)


@pytest.mark.chaos
def test_float16_overflows_in_the_same_steps(tmp_path):
    job = Job(
        f"""{EXPERTS} --fp16 --accumulate-allreduce-grads-in-fp32 --initial-loss-scale 1048576
        --hysteresis 1 --train-iters 6""",
        batch="--global-batch-size 6",
    )
    full, fewer = job.run_full(tmp_path / "full"), job.run_fewer(tmp_path / "fewer")
    scales = [step.loss_scale for step in full.steps.values()]
    assert scales[0] > scales[-2] == scales[-1], "the first steps overflow, and the last does not"
    assert_same_training(full, fewer, tolerance=1e-3)


def test_the_samples_are_those_of_megatrons_samplers(tmp_path):
    run_stock(
        tmp_path,
        script=PROGRAMS / "compare_samplers.py",
        transformer_engine=True,
        with_everstep=True,
    )
    assert re.search(r"\d{3,} loaders are the same", (tmp_path / "rank-0.log").read_text())


SIZES = """
from megatron.core.distributed import DistributedDataParallelConfig
from megatron.training import arguments, get_args, training

def save_checkpoint():
    print("saved:", get_args().world_size, get_args().data_parallel_size)

training.save_checkpoint = save_checkpoint
from everstep.trainer.hooks import hooks
from everstep.trainer.features.fewer_replicas import feature, world
hooks.install([feature.FEWER_REPLICAS])
world.attach(64)
args = arguments.parse_and_validate_args()
training.save_checkpoint()
full = DistributedDataParallelConfig(overlap_grad_reduce=True)
full.resolve_bucket_size(num_parameters=1, data_parallel_size=64)
print("afterwards:", args.data_parallel_size, args.ddp_bucket_size, full.bucket_size)
"""


def test_checkpoints_have_the_real_sizes_and_the_buckets_of_the_full_job(tmp_path):
    (script := tmp_path / "sizes.py").write_text(SIZES)
    flags = SMALL, SHARDED, "--global-batch-size 128 --tokenizer-type NullTokenizer"
    run_stock(tmp_path, *flags, script=script, transformer_engine=True, with_everstep=True)
    log = (tmp_path / "rank-0.log").read_text()
    assert "saved: 1 1\nafterwards: 64 64000000 64000000\n" in log


def test_a_job_that_cannot_shrink_is_refused_before_it_trains(tmp_path):
    with pytest.raises(StockFailed, match="cannot run on 1 of its 3 GPUs: --data-parallel-random"):
        Job("--data-parallel-random-init", fewer=1).run_fewer(tmp_path)


@pytest.mark.chaos
def test_a_loss_that_is_reduced_for_the_log_leaves_out_dummy_microbatches(tmp_path):
    job = Job("--habit=reduced_for_logging", script=FORKED)
    assert_same_training(job.run_full(tmp_path / "full"), job.run_fewer(tmp_path / "fewer"))


@pytest.mark.chaos
@pytest.mark.parametrize("habit", ["tokens_of_all_replicas", "late_mean_of_all_replicas"])
def test_the_audit_finds_a_loss_that_depends_on_other_replicas(tmp_path, habit):
    with pytest.raises(StockFailed, match="the loss depends on allreduce across replicas"):
        Job(f"--habit={habit}", fewer=1, script=FORKED).run_fewer(tmp_path)


@pytest.mark.chaos
@pytest.mark.parametrize("habit", ["gathered_on_one_rank", "penalized_weights"])
def test_a_script_that_must_run_the_dummies_itself_trains_as_at_full_size(tmp_path, habit):
    job = Job(f"--habit={habit} --tensor-model-parallel-size 2", script=FORKED, **PAIRS)
    full, fewer = job.run_full(tmp_path / "full"), job.run_fewer(tmp_path / "fewer")
    assert seen_by_script(fewer) > seen_by_script(full)
    assert differences(full, fewer) == []
