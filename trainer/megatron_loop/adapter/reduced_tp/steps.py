"""Hooks into Megatron's training step, to add the results of replicas that lost a GPU."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Any, Protocol
from unittest.mock import patch

from torch import Tensor

from everstep.trainer.megatron_loop.adapter.fewer_replicas.batch import Replicas
from everstep.trainer.megatron_loop.adapter.reduced_tp.metrics import Reports
from everstep.trainer.megatron_loop.adapter.wrapping import Call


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

    def gradients_reduced(self, reports: Reports, full_count: int, factor: Tensor | None) -> None:
        """Run after the gradient reduction, before reduced-TP replicas' gradients are added.

        With a per-token loss, `factor` is one over the token count of the global batch.
        `full_count` is the number of microbatches per replica at the job's original size.
        """


@dataclass(frozen=True)
class StepsWithGuests:
    """The hook that makes Megatron's `train_step` call the `listener`."""

    listener: Listener
    replicas: Callable[[], Replicas]

    def train_step(self, call: Call) -> Any:
        schedule, config = call.arguments["forward_backward_func"], call.arguments["config"]
        passes = _Passes(self.listener, self.replicas(), schedule, config)
        call.arguments["forward_backward_func"] = passes.run
        return call()


@dataclass(frozen=True)
class Vocabulary:
    """The hook that calls `tell` with the vocabulary size when the script builds its model."""

    tell: Callable[[int], None]

    def build(self, call: Call) -> None:
        self.tell(call.arguments["vocab_size"])
        call()


class _Passes:
    """A wrapper of Megatron's forward-backward function that calls a `Listener` during one step."""

    def __init__(
        self, listener: Listener, replicas: Replicas, schedule: Callable[..., Reports], config: Any
    ) -> None:
        self._listener, self._replicas, self._schedule = listener, replicas, schedule
        self._config, self._finalize = config, config.finalize_model_grads_func
        self._tokens: Tensor | None = None

    def run(self, *, forward_step_func: Callable[..., Any], **named: Any) -> Reports:
        full_count, started = named["num_microbatches"], count(1)
        last = self._replicas.padded_count(full_count) * len(named["model"])

        def forward_step(*given: Any, **more: Any) -> Any:
            if next(started) == last:
                self._listener.last_microbatch_begins()
            return forward_step_func(*given, **more)

        # After each message between stages, Megatron would wait for all streams, and so for guests.
        # That wait only guards against a race in old versions of torch.
        with patch.multiple(
            self._config, batch_p2p_sync=False, finalize_model_grads_func=self._count_and_finalize
        ):
            reports = self._schedule(forward_step_func=forward_step, **named)
        # Megatron has summed the tokens in place, and divided its own gradients by them.
        factor = None if self._tokens is None else 1.0 / self._tokens.clamp(min=1)
        self._listener.gradients_reduced(reports, full_count, factor)
        return reports

    def _count_and_finalize(self, chunks: Any, tokens: Tensor | None, **named: Any) -> None:
        self._tokens = tokens
        self._listener.before_counts_summed(tokens)
        self._finalize(chunks, tokens, **named)
