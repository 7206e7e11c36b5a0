"""Large jobs, with sizes that keep the expected values easy to derive."""

from __future__ import annotations

from typing import Any, NamedTuple

from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import Flags, job_settings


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
        tree = job_settings(Script(__file__, (), gpus), Flags(settings, [], (), ()))
        cluster = {"nodes": gpus // 8, "tensor_across_nodes": False}
        return RunConfig.model_validate(tree | {"cluster": cluster})


def llama(layers: int, hidden: int, ffn: int) -> dict[str, int]:
    """Return the sizes of a Llama at TP8, with a negligible vocabulary."""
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
