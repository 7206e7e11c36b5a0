"""A snapshot has the state of features that Megatron-LM's functional suite does not cover."""

import re

import pytest

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.shrinking import check_shrinks_and_grows

pytestmark = pytest.mark.chaos

SHORT = f"{SMALL} --global-batch-size 4 --train-iters 4 --eval-iters 0"
PRECISION_AWARE = f"{TUNED} --use-precision-aware-optimizer"
QK_CLIP = "--bf16 --qk-clip --qk-clip-threshold 0.01"
FEATURES = {
    "CPU offload": (2, f"{PRECISION_AWARE} --optimizer-cpu-offload"),
    "CPU offload of a half": (
        1,
        f"{PRECISION_AWARE} --optimizer-cpu-offload --optimizer-offload-fraction 0.5 "
        "--overlap-cpu-optimizer-d2h-h2d",
    ),
    "precision-aware optimizer": (2, f"{PRECISION_AWARE} --exp-avg-dtype bf16"),
    "scaled moments": (1, f"{PRECISION_AWARE} --exp-avg-dtype fp16 --exp-avg-sq-dtype fp16"),
    "SGD": (1, "--bf16 --optimizer sgd"),
    "QK clipping": (2, QK_CLIP),
    "QK clipping after an evaluation": (1, f"{QK_CLIP} --eval-iters 2 --eval-interval 1"),
    "cyclic loader with workers": (1, "--bf16 --dataloader-type cyclic --num-workers 1"),
    "non-persistent checkpoints": (
        1,
        "--bf16 --save saved --load saved --save-interval 9 --non-persistent-ckpt-type global "
        "--non-persistent-save-interval 1",
    ),
}


def with_a_kill(folder, *flags, ranks=1, fault=None):
    faults = [fault or kill(2, "backward", heal_at_step=0)]
    return run_job(folder, *flags, gpus=ranks, faults=faults, transformer_engine=True)


@pytest.mark.parametrize(("ranks", "flags"), FEATURES.values(), ids=FEATURES)
def test_a_snapshot_restores(stock, tmp_path, ranks, flags):
    reference = stock(SHORT, flags, ranks=ranks, transformer_engine=True)
    job = with_a_kill(tmp_path, SHORT, flags, ranks=ranks)
    check_same_bits(job, reference)
    assert job.entries("plan")[-1]["snapshot"] is not None


@pytest.mark.parametrize("name", ["CPU offload", "precision-aware optimizer"])
def test_fewer_replicas_load_it_too(stock, tmp_path, name):
    # The sum of two gradients is the same in any order, so bfloat16 rounds alike.
    flags = f"{FEATURES[name][1]} --hidden-dropout 0 --attention-dropout 0 --global-batch-size 2"
    # The norm is not: clipping by it would change the last bits, which are kept as integers.
    check_shrinks_and_grows(stock, tmp_path, f"{flags} --clip-grad 0", 2, 1)


def test_the_save_before_a_larger_batch_is_redone(stock, tmp_path):
    # Three steps of 4 samples with 16 tokens each, then steps of 8. Before these, 0.21 saves
    # and exits.
    flags = (
        re.sub(r"--global-batch-size \d+", "", SHORT),
        "--step-batch-size-schedule 0:4,192:8 --save saved --save-interval 9",
        "--train-iters 8 --exit-interval 4",
    )
    fault = kill(2, "checkpoint", heal_at_step=0, args={"during": "writing"})
    job = with_a_kill(tmp_path, *flags, fault=fault)
    check_same_bits(job, stock(*flags, transformer_engine=True), outcome="saved")
    assert len(job.entries("failure")) == 1
    assert [each["step"] + 1 for each in job.entries("checkpoint")] == [3]


def test_iterations_are_skipped(stock, tmp_path):
    flags = (SHORT, "--bf16 --train-iters 7 --iterations-to-skip 2 5 7")
    job = with_a_kill(tmp_path, *flags, fault=kill(5, "backward", heal_at_step=0))
    check_same_bits(job, stock(*flags, transformer_engine=True))


def test_arguments_come_from_a_checkpoint(stock, tmp_path):
    first = stock(SHORT, "--bf16 --save saved --save-interval 9", transformer_engine=True)
    flags = SHORT.replace("--hidden-size 32", "")
    flags += f" --bf16 --use-checkpoint-args --load {first.folder / 'saved'} --finetune"
    check_same_bits(with_a_kill(tmp_path, flags), stock(flags, transformer_engine=True))
