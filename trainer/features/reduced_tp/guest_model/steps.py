"""Hooks into Megatron's training step, to add the results of replicas that lost a GPU."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Final, Protocol
from unittest.mock import patch

from torch import Tensor

from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.features.fewer_replicas.batch import Replicas
from everstep.trainer.features.reduced_tp.guest_model.metrics import Reports
from everstep.trainer.hooks.wrapping import Call

NEVER_REDUCED: Final = (
    "the script does not pass its whole model once through Megatron's finalize_model_grads, in "
    "which a guest's gradients are added"
)


class Listener(Protocol):
    """Callbacks during a training step's forward and backward passes.

    They are called again if Megatron reruns the step.
    """

    def last_microbatch_begins(self) -> None:
        """Handle the start of this rank's last forward pass."""

    def before_counts_summed(self, tokens: Tensor | None) -> None:
        """Run before Megatron finalizes the gradients.

        With --calculate-per-token-loss, `tokens` is this rank's token count. Otherwise it is None.
        """

    def gradients_reduced(self) -> None:
        """Run after Megatron's reductions, before it or the script uses the reduced gradients."""

    def passes_ended(self, reports: Reports, full_count: int) -> None:
        """Run after the schedule, for a step of `full_count` microbatches per original replica."""


@dataclass(frozen=True)
class Vocabulary:
    """The hook that calls `tell` with the vocabulary size when the script builds its model."""

    tell: Callable[[int], None]

    def build(self, call: Call) -> None:
        self.tell(call.arguments["vocab_size"])
        call()


class StepsWithGuests:
    """The hooks that make Megatron's `train_step` call the `listener`."""

    def __init__(self, listener: Listener, replicas: Callable[[], Replicas]) -> None:
        self._listener = listener
        self._replicas = replicas
        self._unreduced: list[Any] | None = None
        """The model, from the start of the passes until its gradients are reduced."""
        self._has_run = False

    def train_step(self, call: Call) -> Any:
        from megatron.core.utils import get_model_config

        given = call.arguments
        config = given.get("config") or get_model_config(given["model"][0])  # Bridge passes none.
        given["forward_backward_func"] = partial(self._run, given["forward_backward_func"], config)
        result = call()
        if not self._has_run:
            raise GuestUnfit("the script's train_step ignores its forward_backward_func")
        return result

    def end_reductions(self, call: Call) -> None:
        call()
        if self._unreduced == list(call.arguments["model"]):
            self._unreduced = None
            self._listener.gradients_reduced()

    def _run(
        self,
        schedule: Callable[..., Reports],
        config: Any,
        /,
        *,
        forward_step_func: Callable[..., Any],
        **kwargs: Any,
    ) -> Reports:
        full_count = kwargs["num_microbatches"]
        started = count(1)
        last = max(1, self._replicas().own_count(full_count)) * len(kwargs["model"])
        finalize = config.finalize_model_grads_func

        def forward_step(*args: Any, **more: Any) -> Any:
            if next(started) == last:
                self._listener.last_microbatch_begins()
            return forward_step_func(*args, **more)

        def count_and_finalize(chunks: Any, tokens: Tensor | None = None, **more: Any) -> None:
            self._listener.before_counts_summed(tokens)
            finalize(chunks, tokens, **more)

        self._has_run = True
        self._unreduced = list(kwargs["model"])
        # After each message between stages, Megatron would wait for all streams, and so for guests.
        # That wait only guards against a race in old versions of torch.
        with patch.multiple(
            config, batch_p2p_sync=False, finalize_model_grads_func=count_and_finalize
        ):
            reports = schedule(forward_step_func=forward_step, **kwargs)
        if self._unreduced is not None:
            raise GuestUnfit(NEVER_REDUCED)
        self._listener.passes_ended(reports, full_count)
        return reports
