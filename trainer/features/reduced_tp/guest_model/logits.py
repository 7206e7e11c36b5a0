"""Keeps the columns that pad a guest's vocabulary out of the loss, or else refuses the guest.

Rounding in bfloat16 would hide their effect on a loss with label smoothing, so no check here
depends on the precision of the model:

- Gathered logits lose the padding before the script gets them. Shards cannot, since they must be
  equally wide, and so they never reach it.
- The model's cross entropy gets masked padding, once a probe has shown that it ignores it.
- Any other use, such as a z-loss in a fork's `GPTModel`, gives the padding a gradient.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn.functional import pad

from everstep.trainer.base.errors import GuestUnfit

_PROBED_COLUMNS: Final = 32


class PaddedLogits:
    """A vocabulary of `real` tokens in `padded` columns, as TP rank `rank` of `degree` has it."""

    def __init__(self, real: int, padded: int, rank: int, degree: int) -> None:
        self._real = real
        self._padded = padded
        self._width = padded // degree
        self._real_here = max(0, real - rank * self._width)
        self._padding = f"the padding of the vocabulary from {real} to {padded} at TP{degree}"
        self._is_probed = False

    def for_script(self, logits: Tensor) -> Tensor:
        """Return the model's output without the padding."""
        if logits.shape[-1] != self._padded:
            raise GuestUnfit(
                f"the script computes its loss from sharded logits, and would see {self._padding}; "
                "pass labels or runtime_gather_output=True to the model"
            )
        return logits[..., : self._real].contiguous()

    def masking(self, cross_entropy: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a model's `compute_language_model_loss`, whose logits may be sharded or gathered."""

        @wraps(cross_entropy)
        def masked(labels: Tensor, logits: Tensor, *args: Any, **kwargs: Any) -> Any:
            if not self._is_probed:
                self._probe(lambda it: cross_entropy(labels * 0, it, *args, **kwargs), logits)
            columns = logits.shape[-1]
            if (real := self._real_here if columns == self._width else self._real) < columns:
                is_padding = torch.arange(columns, device=logits.device) >= real
                # Minus infinity would give NaN in a kernel whose block has nothing else.
                logits = logits.masked_fill(is_padding, torch.finfo(logits.dtype).min)
            return cross_entropy(labels, logits, *args, **kwargs)

        return masked

    def check_gradient(self, gradient: Tensor) -> None:
        """Raise GuestUnfit if the padding rows of the output layer's `gradient` are not zero."""
        padding = gradient[self._real_here :]
        # An overflow may leave NaNs, which prove nothing.
        if len(padding) and (padding.abs() > 0).any():
            raise GuestUnfit(
                "the model uses its logits outside compute_language_model_loss, and would see "
                f"{self._padding}"
            )

    def _probe(self, loss_of: Callable[[Tensor], Any], like: Tensor) -> None:
        """Compare the loss of a few float32 logits with and without as much masked padding."""
        # Beside logits this low, padding shows even if a soft cap has lifted it only a little.
        row = torch.arange(_PROBED_COLUMNS, device=like.device).float() / 8 - 50
        plain = row.repeat(*like.shape[:-1], 1)
        padded = pad(plain, (0, _PROBED_COLUMNS), value=torch.finfo(like.dtype).min)
        with torch.no_grad():
            results = loss_of(plain), loss_of(padded)
        expected, found = (it[0] if isinstance(it, tuple) else it for it in results)
        if not ((found - expected).abs() <= 1e-5 * expected.abs()).all():
            raise GuestUnfit(
                f"the model's cross entropy would count {self._padding}, as label smoothing does"
            )
        self._is_probed = True
