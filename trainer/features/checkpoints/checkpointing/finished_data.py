"""Lets a job start after its last step, to save the checkpoint that it still owes."""

from __future__ import annotations

from everstep.trainer.hooks.wrapping import Call


class FinishedData:
    """The hook that makes a sampler accept a data set with no samples left, and yield nothing."""

    def create_sampler(self, call: Call) -> None:
        given = call.arguments
        if (consumed := given["consumed_samples"]) == given["total_samples"]:
            given["consumed_samples"] = 0
        call()
        given["self"].consumed_samples = consumed
