"""Lets experts receive any number of tokens while a job runs on another number of replicas.

With a rank capacity factor, Megatron reads the full job's microbatches ahead, and plans its paged
stash for their order. A step that overflows runs again without both, so no token is ever dropped.
A shrunken job runs every step in that way, and gets the same results.

The experts' memory then varies with their load.
"""

from __future__ import annotations

import os
from typing import Any, Final

from everstep.elastic.run_files.output import say

_OFF: Final[dict[str, Any]] = {
    "moe_expert_rank_capacity_factor": None,
    # These need the factor.
    "moe_paged_stash": False,
    "moe_ncclep_zero_copy": False,
}


def switch_off(settings: Any) -> None:
    """Remove the factor from Megatron's validated arguments, or from a model's config."""
    if getattr(settings, "moe_expert_rank_capacity_factor", None) is None:
        return
    for name, value in _OFF.items():
        if hasattr(settings, name):
            setattr(settings, name, value)
    if os.environ.get("RANK") == "0":
        say("The rank capacity factor is off until the job is back at its original size.")
