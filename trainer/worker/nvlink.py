"""Finds the NVLink domain of a worker's GPU.

The worker reports it together with its readiness, so the planner never sees a GPU without its
domain. It asks after it has started CUDA, by when the GPU has had to join its fabric.
"""

from __future__ import annotations

import os

from everstep.elastic.run_files.output import say
from everstep.health.hardware_probe import ProbeAbsent
from everstep.health.probes.nvml import nvlink_domain

VARIABLE = "EVERSTEP_NVLINK_DOMAIN"
ADVICE = f"If NVLink connects this node to others, set {VARIABLE}."


def domain_of(gpu: str) -> str:
    """Return the name of a GPU's multi-node NVLink domain, or "". `gpu` is its UUID, if any."""
    try:
        return os.environ.get(VARIABLE) or (nvlink_domain(gpu) if gpu else "")
    except ProbeAbsent as error:
        say(f"{error} {ADVICE}", err=True)
        return ""
