"""The jobs that everstep and Megatron both train.

The model has Llama's proportions at a sixteenth of the width. Buckets and windows are scaled with
it, so that a step has as many launches as one of the real model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

SCALE = 256
REPLICAS, MICRO_BATCHES, VOCABULARY = 4, 4, 1024
WEIGHT_DECAY, CLIP_GRAD = 0.1, 0.01
"""Every step is clipped."""

DENSE = {
    "num_layers": 4,
    "hidden_size": 256,
    "num_attention_heads": 8,
    "num_query_groups": 2,
    "ffn_hidden_size": 896,
}
EXPERTS = {"num_moe_experts": 32, "moe_ffn_hidden_size": 128, "moe_router_topk": 4}

JOB_FILE, RESULT_FILE = "job.json", "rank{}.json"
COUNTED_STEP = 2
"""The zero-based step that is counted. Earlier steps allocate, and DDP's first one has no overlap.
"""


@dataclass(frozen=True, slots=True)
class Job:
    """A job of four replicas at TP1. With `expert` above 1, every layer is a mixture of experts.

    A counted job runs on emulated GPUs in bfloat16. A timed job runs on CPUs in float32.
    """

    expert: int = 1
    shards_optimizer: bool = True
    is_counted: bool = True
    length: int = 32
    steps: int = COUNTED_STEP + 3

    @property
    def sizes(self) -> dict[str, int]:
        """The model's sizes under megatron-core's names, which everstep also uses."""
        return DENSE | (EXPERTS if self.expert > 1 else {})

    def everstep_config(self) -> dict[str, Any]:
        """Return the job file. Settings that affect the cost of a step keep their defaults."""
        # The emulator is slow, and a timed job is stopped while the other one has its turn.
        deadlines = ("heartbeat_timeout", "progress_floor", "progress_initial", "spawn_timeout")
        return {
            "job": "overhead",
            "cluster": {"nodes": 2, "devices_per_node": REPLICAS // 2},
            "parallel": {"tensor": 1, "replicas": REPLICAS, "expert": self.expert},
            "model": {**self.sizes, "vocab_size": VOCABULARY, "check": False},
            "train": {
                "steps": self.steps,
                "global_batch_size": MICRO_BATCHES * REPLICAS,
                "micro_batch_size": 1,
                "seq_length": self.length,
                "dtype": "bfloat16" if self.is_counted else "float32",
                "weight_decay": WEIGHT_DECAY,
                "clip_grad": CLIP_GRAD,
                "shard_optimizer": self.shards_optimizer,
            },
            "checkpoint": {"every_seconds": None},
            "health": {f"{name}_seconds": 300 for name in deadlines},
        }
