"""Whether the full replicas of a shrunken or resized job keep their CUDA graphs. Pure.

A replay runs no Python, and repeats the work that was captured. The planner counts the loss of the
graphs by this rule, and the ranks switch them off by it. Guests never have any.
"""

from __future__ import annotations

from everstep.elastic.planning.costs.memory import Fit
from everstep.elastic.planning.shape.job_shape import CudaGraphs
from everstep.elastic.protocol.gpu_memory import NOTHING


def why_eager(
    graphs: CudaGraphs, fit: Fit, *, has_dummies: bool, has_guests: bool, batch_varies: bool
) -> str:
    """Return why such steps must run without their `graphs`, or ""."""
    if graphs == "full_size_only":
        return "the script's flags tie them to the job's original size"
    if batch_varies:
        return "the steps differ in size"
    if has_dummies:
        return "a graph cannot tell a dummy microbatch from a real one"
    if fit.group:
        return "the microbatch groups differ from the script's"
    if fit.recomputed != NOTHING:
        return "a graph cannot follow the added recomputation"
    # A full iteration would include the exchange with guests. Megatron's own layer graphs expect
    # evaluations, which guests skip, to have as many microbatches as steps.
    if has_guests and graphs != "transformer_engine":
        return "only Transformer Engine's graphs can run beside guests"
    return ""
