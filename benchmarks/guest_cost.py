"""Count what real guests compute and exchange, beside the ideal and the planner's estimate.

    python -m benchmarks.guest_cost [--only JOB ...]

Each job trains two data-parallel replicas on emulated GPUs with Transformer Engine and the
distributed optimizer. It loses a GPU and continues with a guest. The model is Llama 3 8B, with its
widths, vocabulary and 8,192 tokens divided by one factor, which keeps each matmul's share of the
work. Without a pipeline, depth and vocabulary are divided by another 16.

*FLOPs* are those of the guest's busiest rank in a microbatch, forward and backward, relative to the
busiest rank before the failure. A dispatch mode applies `torch.utils.flop_counter`'s formulas to
every matmul. That includes the masked scores of causal attention, which a GPU mostly skips. The
estimate is the planner's pace with free communication, and the ideal is the ratio of the GPUs.

*Bytes* are the weights that the guest's busiest rank receives in a step, plus the gradients that it
sends, counted at the emulator's NCCL. With CP, they include the all-gather and the reduce-scatter
among the guest's own replicas. The ideal divides the model evenly among the ranks of a replica.

Counts do not depend on the machine. They say nothing about the speed of kernels or collectives.

A lower TP degree pays for padding, and a small model pays more: at Llama's real size, the planner
expects 1.31 for TP7. PP3 beats the ratio of the GPUs because the healthy job's last stage has the
output layer on top of an equal share of the layers. The planner assumes that even split. If your
flags balance the stages better, it underestimates a guest with fewer stages, by about a tenth for
this model, until it has measured the guest's speed.

The busiest rank has 1.49 times the FLOPs of a healthy one at TP7 of 8, and 1.47 at TP3 of 4, where
the planner expects 1.42 and 1.44.
"""

from __future__ import annotations

import argparse
import math
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from benchmarks.lib.common import run_main
from everstep.elastic.planning.costs import guest_costs
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.tools.selftest.commands import RunError, progress, scratch_folder
from everstep.trainer.tools.selftest.gpu_check import launchers

FLAGS = """--swiglu --normalization RMSNorm --position-embedding-type rope --disable-bias-linear
--untie-embeddings-and-output-weights --group-query-attention --hidden-dropout 0
--attention-dropout 0 --bf16 --use-distributed-optimizer --sequence-parallel --micro-batch-size 1
--make-vocab-size-divisible-by 4 --train-iters 2 --lr 1e-4 --eval-iters 0 --eval-interval 100
--global-batch-size 2 --num-workers 0 --no-one-logger --no-gradient-accumulation-fusion"""


class Job(NamedTuple):
    """The layout of a healthy job."""

    tensor: int = 1
    context: int = 1
    stages: int = 1
    gradient_bytes: int = 4

    @property
    def sizes(self) -> dict[str, int]:
        """The sizes of the model, by the names of Megatron's arguments."""
        # A pipeline needs all of Llama's layers, and TP all of its heads, with 8 channels each.
        narrower, shallower = (64, 1) if self.stages > 1 else (16, 16)
        vocabulary = 128256 // narrower // shallower
        return {
            "num_layers": 32 // shallower,
            "hidden_size": 4096 // narrower,
            "ffn_hidden_size": 14336 // narrower,
            "num_attention_heads": 512 // narrower,
            "num_query_groups": 128 // narrower,
            "vocab_size": vocabulary + -vocabulary % (4 * self.tensor),
            "seq_length": 8192 // narrower,
        }

    @property
    def flags(self) -> str:
        """The script's flags."""
        values = self.sizes | {
            "max_position_embeddings": self.sizes["seq_length"],
            "tensor_model_parallel_size": self.tensor,
            "context_parallel_size": self.context,
            "pipeline_model_parallel_size": self.stages,
        }
        flags = [f"--{name.replace('_', '-')} {value}" for name, value in values.items()]
        if self.gradient_bytes == 2:
            flags.append("--grad-reduce-in-bf16")
        return " ".join([FLAGS, *flags])


JOBS = {
    "tp8": Job(tensor=8),
    "tp4-bf16-gradients": Job(tensor=4, gradient_bytes=2),
    "tp4-cp2": Job(tensor=4, context=2),
    "pp4": Job(stages=4),
}


class Cost(NamedTuple):
    """The relative FLOPs and the bytes of a guest's busiest rank."""

    flops: float
    bytes: float


def counted(job: Job, folder: Path) -> tuple[GuestSize, Cost]:
    """Run the job, and return the guest that it got, with its cost."""
    # The emulated Transformer Engine belongs to the tests, which are untyped.
    jobs = import_module("tests.megatron.support.counted_guests")
    lines = jobs.count(folder, job.flags, 2 * job.tensor * job.context * job.stages)
    of_guest = [line for line in lines if "guest" in line]
    healthy = max(line["flops"] for line in lines if "guest" not in line)
    flops = max(line["flops"] for line in of_guest)
    moved = max(line["bytes"] for line in of_guest)
    return GuestSize(*of_guest[0]["guest"]), Cost(flops / healthy, moved)


def estimated(shape: JobShape, guest: GuestSize) -> Cost:
    """Return what the planner expects of the job's only guest."""
    model = shape.megatron.model
    assert model is not None
    only_matmuls = shape.with_megatron(model=replace(model, network_bytes=math.inf))
    moved = guest_costs.exchanged_bytes(shape, guest, shape.replicas - guest.replicas, 1)
    return Cost(guest_costs.pace(only_matmuls, guest), moved)


def ideal(shape: JobShape, guest: GuestSize) -> Cost:
    """Return the cost if all work and weights were divided evenly, without padding."""
    model = shape.megatron.model
    assert model is not None
    ranks = guest.degree * guest.stages
    weights = shape.tensor * model.parameters(model.sizes, 1).dense
    moved = weights * (model.weight_bytes + model.gradient_bytes)
    return Cost(shape.tensor * shape.stages / ranks, moved / ranks)


def _cells(even: float, count: float, estimate: float, unit: float = 1.0) -> str:
    figures = "".join(f"{value / unit:9.3f}" for value in (even, count, estimate))
    return f"{figures}{estimate / count - 1:+8.1%}"


def main() -> None:
    """Count, and print a row for each job."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", nargs="+", choices=JOBS, default=JOBS, help="The jobs to run.")
    options = parser.parse_args()
    if not launchers.has_megatron_training():
        raise RunError(f"This benchmark needs {launchers.NEEDED}.")
    print(f"{'':36}{'relative FLOPs':35}MB per step")
    print(f"{'job':20}{'guest':12}" + 2 * "    ideal  counted  planner   error", flush=True)
    with scratch_folder() as scratch:
        for name in options.only:
            progress(f"Running {name}")
            guest, count = counted(JOBS[name], scratch / name)
            shape = job_shape(load(scratch / name / "run/config.yaml"))
            even = ideal(shape, guest)
            estimate = estimated(shape, guest)
            layout = f"TP{guest.degree} x PP{guest.stages}"
            flops = _cells(even.flops, count.flops, estimate.flops)
            moved = _cells(even.bytes, count.bytes, estimate.bytes, unit=1e6)
            print(f"{name:20}{layout:12}{flops}{moved}", flush=True)


if __name__ == "__main__":
    run_main(main)
