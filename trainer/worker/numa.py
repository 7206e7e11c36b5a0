"""Finds the CPUs to which `torchrun --numa-binding` would bind the rank on a GPU."""

from __future__ import annotations

import inspect
import os
from importlib import import_module

from everstep.elastic.run_files.output import say


def cpus_near(gpu: int, mode: str | None) -> set[int]:
    """Return the CPUs for a GPU's ranks, or all allowed CPUs without a `mode`. This starts CUDA."""
    allowed = os.sched_getaffinity(0)
    if mode is None:
        return allowed
    try:
        binding = import_module("torch.numa.binding")
        # torch's public interface only binds the processes that torch starts itself.
        find = binding._get_logical_cpus_to_bind_to
        index = next(iter(inspect.signature(find).parameters))  # torch 2.14 has renamed it.
        options = binding.NumaOptions(binding.AffinityMode(mode))
        if cpus := allowed.intersection(find(**{index: gpu}, numa_options=options)):
            return cpus
        problem = "the job may use none of the CPUs near it"
    except Exception as error:
        problem = f"torch raised {error!r}"
    # An error would take a healthy GPU out of the job.
    say(
        f"WARNING: --numa-binding {mode} is ignored for GPU {gpu}, because {problem}. "
        "`--no-python numactl ... python` binds the ranks without torch.",
        err=True,
    )
    return allowed
