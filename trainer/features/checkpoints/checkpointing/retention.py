"""Keeps a limit on the number of checkpoints from deleting those that are still needed.

Bridge has such a limit in `most_recent_k`, and Megatron-LM for its non-persistent checkpoints.
"""

from __future__ import annotations

from collections.abc import Callable

from everstep.trainer.hooks.wrapping import Call


class MostRecent:
    """Postpones deletions during a loss spike, and leaves everstep's own saves out of the count.

    `widen` gets a directory, Bridge's count and the newest iteration that Bridge considers, if it
    names one. It returns the number of checkpoints to leave.
    """

    def __init__(
        self, is_in_spike: Callable[[], bool], widen: Callable[[str, int, int | None], int]
    ) -> None:
        self._is_in_spike = is_in_spike
        self._widen = widen

    def delete_older(self, call: Call) -> None:
        if self._is_in_spike():
            return
        self.delete_beyond_count(call)

    def delete_beyond_count(self, call: Call) -> None:
        given = call.arguments
        count = given.get("leave_ckpt_num")
        if count and "save_dir" in given:
            folder = str(given["save_dir"])
            newest = given.get("max_iteration")
            given["leave_ckpt_num"] = self._widen(folder, count, newest)
        call()
