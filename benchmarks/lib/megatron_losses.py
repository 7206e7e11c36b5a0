"""The jobs of configs/ at any size, on H100s in nodes or in racks."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

from everstep.elastic.planning.costs.memory import FRAGMENTATION
from everstep.elastic.planning.shape.job_shape import JobShape, cluster_devices
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.health.events import DeviceId
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.tools.simulation.from_job import OUTSIDE_BYTES

CONFIGS = Path(__file__).parents[2] / "configs"
MODELS = "llama-3.1-70b", "llama-3.1-405b", "deepseek-v3"
H100 = MemoryProfile(80 * 2**30, 80 * 2**30 * (1 - FRAGMENTATION), OUTSIDE_BYTES)


class PublishedJob(NamedTuple):
    """A job of configs/ on `gpus` GPUs, with the same batch for each replica.

    It runs on nodes of 8 GPUs, or in `racks` of 18 nodes with 4 each. Experts use DeepEP on the
    former, and HybridEP on the latter, where an expert-parallel group takes 64 of a rack's GPUs.
    """

    model: str
    gpus: int
    racks: bool = False

    def on_cluster(self, spare_domains: int = 0) -> tuple[JobShape, tuple[DeviceId, ...]]:
        """Return the job and the GPUs of the fewest nodes or racks that hold it, plus spares."""
        shape = _published_shape(self.model)
        rules, replicas = shape.megatron, self.gpus // (shape.tensor * shape.stages)
        assert rules.model is not None
        domain, node = (72, 4) if self.racks else (8, 8)
        neighbors = min(domain, rules.model.sizes.expert_parallel)
        nodes = (-(-self.gpus // (domain - domain % neighbors)) + spare_domains) * domain // node
        rules = replace(
            rules,
            memory=H100,
            fabrics=tuple((n, f"rack {n // 18}") for n in range(nodes) if self.racks),
            neighbors=neighbors if neighbors > 1 else 0,
            neighbors_share_host=neighbors > 1 and not self.racks,
        )
        batch = shape.global_batch_size * replicas // shape.replicas
        shape = replace(shape, replicas=replicas, global_batch_size=batch, scaling=None)
        return replace(shape, megatron=rules), cluster_devices(nodes, node)


@cache
def _published_shape(model: str) -> JobShape:
    return job_shape(load(CONFIGS / f"{model}.yaml"))
