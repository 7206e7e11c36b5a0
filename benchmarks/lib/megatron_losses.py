"""The part *megatron* of `benchmarks.cost_of_loss`, which compares guests with dropped replicas.

GPUs fail at random, and are not replaced. The results are the planner's estimates, with its default
GPU and network speeds. All jobs train in bfloat16 with the distributed optimizer and sequence
parallelism, and keep their TP groups inside nodes of 8 GPUs.
"""

from __future__ import annotations

from statistics import mean
from typing import Any, NamedTuple

from rich.table import Table

from benchmarks.lib.common import progress
from everstep.elastic.planning.job_shape import preferred_devices
from everstep.elastic.planning.megatron.forecast import Outcome, outcome_of_loss
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch.megatron.flags import Flags, job_settings
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.views.plan_failure_costs import random_coordinates


class MegatronJob(NamedTuple):
    """A job with `samples` samples per replica. `model` is the setting megatron.guests.model."""

    name: str
    tensor: int
    stages: int
    replicas: int
    samples: int
    sequence: int
    model: dict[str, int]

    def config(self) -> RunConfig:
        """Return the job's configuration, as `everstep megatron` would write it."""
        gpus = self.tensor * self.stages * self.replicas
        common = {"mlp_matrices": 3, "sequence_parallel": True, "optimizer_instances": 1}
        settings: dict[str, dict[str, Any]] = {
            "script": {"world_size": gpus},
            "parallel": {"tensor": self.tensor, "pipeline": self.stages, "replicas": self.replicas},
            "megatron": {
                "replicas_together": max(1, self.model.get("expert_parallel", 1) // self.tensor),
                "guests": {"degrees": range(1, self.tensor + 1), "model": self.model | common},
            },
            "train": {
                "steps": 9,
                "global_batch_size": self.replicas * self.samples,
                "micro_batch_size": 1,
                "seq_length": self.sequence,
                "dtype": "bfloat16",
            },
            "checkpoint": {"every_seconds": None},
        }
        tree = job_settings(Script(__file__, (), gpus), Flags(settings, [], (), ()), {})
        cluster = {"nodes": gpus // 8, "tensor_across_nodes": False}
        return RunConfig.model_validate(tree | {"cluster": cluster})


def llama(layers: int, hidden: int, ffn: int) -> dict[str, int]:
    """Return the sizes of a Llama at TP8, with the small vocabulary of the benchmark's other
    parts."""
    return {
        "layers": layers,
        "hidden": hidden,
        "vocabulary": 256,
        "ffn": ffn,
        "heads": hidden // 128,
        "query_groups": 8,
        "head_channels": 128,
        "head_parameters": 2 * hidden * 128,
        "group_parameters": 2 * hidden * 128,
        "expert_tensor": 8,
    }


DEEPSEEK_V3 = MegatronJob(
    "DeepSeek-V3, 2,048 GPUs",
    tensor=2,
    stages=8,
    replicas=128,
    samples=120,
    sequence=4096,
    # The model of configs/deepseek-v3.yaml, with its layer for multi-token prediction.
    model={
        "layers": 62,
        "expert_layers": 59,
        "hidden": 7168,
        "vocabulary": 129280,
        "ffn": 18432,
        "heads": 128,
        "query_groups": 128,
        "head_channels": (192 + 128) // 2,
        "head_parameters": 1536 * 192 + 128 * 7168,
        "group_parameters": 512 * (128 + 128),
        "latent_parameters": 7168 * (1536 + 512 + 64),
        "experts": 256,
        "experts_per_token": 8,
        "expert_hidden": 7168,
        "expert_ffn": 2048,
        "shared_ffn": 2048,
        "expert_parallel": 64,
    },
)


def forecasts(job: MegatronJob, seeds: int) -> Table:
    """Tabulate the throughput after losing one GPU, 0.2% of the GPUs, and 0.4% of them."""
    title = f"{job.name}, Megatron's loop: % of full throughput"
    table = Table(
        "GPUs lost",
        "ideal",
        "replicas dropped",
        "reduced TP or EP",
        "reduced replicas",
        title=title,
    )
    config = job.config()
    shape, devices = job_shape(config), cluster_devices(config)
    preferred = preferred_devices(shape, devices)
    for lost in (1, round(0.002 * len(devices)), round(0.004 * len(devices))):
        progress(f"{job.name}, Megatron's loop: {lost} lost")
        draws = (
            [preferred[place] for place in random_coordinates(shape, lost, n)] for n in range(seeds)
        )
        found = (outcome_of_loss(shape, devices, draw) for draw in draws)
        outcomes = [result for result in found if isinstance(result, Outcome)]
        shares = (
            1 - lost / len(devices),
            mean(outcome.dropping for outcome in outcomes),
            mean(outcome.throughput for outcome in outcomes),
        )
        guests = mean(len(outcome.guests) for outcome in outcomes)
        table.add_row(f"{lost}", *(f"{100 * value:.2f}" for value in shares), f"{guests:.1f}")
    return table
