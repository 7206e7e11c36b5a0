"""Runs forward and backward passes with a script's loss function, and survives its exceptions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only
from torch.utils.data import default_collate

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.pipeline import ForwardBackward, MicroBatch
from everstep.trainer.own_loop.script.samples import Sample
from everstep.trainer.own_loop.script.token_ids import IGNORED_LABEL, Checked
from everstep.trainer.own_loop.script.whole_model import HiddenStates, WholeModel, alone
from everstep.trainer.script.tracebacks import USER_ERRORS, UserError, is_device_error


class ScriptPasses(ForwardBackward):
    """Forward and backward passes with a script's `loss`. The microbatches' `inputs` are samples.

    `config` describes the unsharded model, `length` is the sequence length, and `metrics` names the
    metrics to keep. `model` and `reported` belong to the latest call of the loss function.

    If the loss function raises, the pass is completed without it, so that the other ranks do not
    wait for this one. `take_failure` then returns the error, and the gradients must not be used.
    """

    def __init__(
        self,
        loss: Callable[[Any, Any], tuple[Any, ...]],
        config: Any,
        length: int,
        metrics: tuple[str, ...],
        *others: Any,
    ) -> None:
        super().__init__(*others)
        self._loss, self._config, self._length, self._metrics = loss, config, length, metrics
        self._failure: UserError | None = None
        self._ids: list[tuple[Sequence[Sample], Checked]] = []
        self._gives_labels = True

    def take_failure(self) -> UserError | None:
        """Return and clear the first exception of the loss function since the previous call."""
        failure, self._failure = self._failure, None
        return failure

    def wrong_id(self) -> UserError | None:
        """Return an error for the first out-of-vocabulary token id in the latest passes, if any.

        This waits for the GPU.
        """
        for samples, ids in self._ids:
            if found := ids.first_wrong():
                row, position, value = found
                # The loss function may have rearranged its batch.
                among = [samples[row]] if len(samples) == len(ids.safe) else samples
                vocabulary = len(cast(Tensor, self._chunks[0].local_rows))
                hint = f" (the label {IGNORED_LABEL} means no loss)" if value < 0 else ""
                return UserError(
                    f"{_named(among)} has {ids.kind} {value} at position {position}{hint}, but "
                    f"model.vocab_size is {vocabulary}",
                    None,
                    tuple(sample.data_step for sample in among),
                )
        return None

    def _begin(self) -> None:
        super()._begin()
        self._ids = []

    def _forward(self, model: nn.Module, batch: MicroBatch) -> Tensor:
        self.model = WholeModel(model, self._config, self._length, self._padded(self._length))
        self.model.step, self.model.samples_before = self.position
        try:
            return self._guarded(batch)
        except HiddenStates as hidden:
            return hidden.args[0]  # type: ignore[no-any-return]
        finally:
            # The reference would keep the logits alive until the next microbatch.
            self.model.output = None

    def _guarded(self, batch: MicroBatch) -> Tensor:
        samples = batch.inputs
        try:
            with alone():
                return self._counted(self._loss(self.model, self._stacked(samples)), batch)
        except USER_ERRORS as error:
            is_from_model = self.model.calls and self.model.output is None
            if is_from_model or is_device_error(error):
                raise
            what = f"the loss function, given {_named(samples)},"
            steps = tuple(sample.data_step for sample in samples)
            self._failure = self._failure or UserError(what, error, steps)
        finally:
            if self.model.ids:
                self._gives_labels = len(self.model.ids) > 1
        if (output := self.model.output) is None:
            tokens = torch.arange(self._length, device=self._device).repeat(len(samples), 1)
            output = self.model(tokens, labels=tokens if self._gives_labels else None)
        return output.sum().view(1, 1) * 0.0

    def _stacked(self, samples: Sequence[Sample]) -> Any:
        """Collate samples into one batch on the device, as torch's DataLoader does.

        Each virtual pipeline chunk gets its own copy, because a script may modify its batch.
        """
        batch = default_collate([sample.value for sample in samples])
        if self._device.type == "cpu":
            return batch
        return tree_map_only(
            Tensor, lambda tensor: tensor.pin_memory().to(self._device, non_blocking=True), batch
        )

    def _counted(self, given: Any, batch: MicroBatch) -> Tensor:
        """Unpack the return value of the user's loss function, and return the loss in it.

        The token count and the metrics are added to `counts`.
        """
        match given:
            case (Tensor() as total, tokens, *rest) if total.numel() == 1 and self.model.calls:
                self.reported = tuple(metrics := rest[0] if rest else {})
            case _:
                raise ModelRefused(
                    f"The loss function returned {type(given).__name__}. It must call the model, "
                    "and return the sum of the losses and the number of tokens."
                )
        numbers = [tokens, *(n for name in self._metrics for n in metrics.get(name, (0, 0)))]
        numbers.append(sum(ids.wrong.count_nonzero() for ids in self.model.ids))
        self._ids += ((batch.inputs, ids) for ids in self.model.ids)
        zero = total.new_zeros((), dtype=torch.float64)
        with torch.no_grad():
            self.counts += torch.stack([(zero + e).sum() for e in numbers]) * bool(batch.factor)
        return total.view(1, 1) * batch.factor


def _named(samples: Sequence[Sample]) -> str:
    numbers = ", ".join(str(sample.number) for sample in samples)
    return f"sample {numbers}" if len(samples) == 1 else f"the microbatch of samples {numbers}"
