"""Notices when a run leaves one of torch's switches for kernels, such as TF32, in another position.

A script that flips one for a while, as for its evaluation, may be interrupted before it flips it
back. torch's old and new names for them interact, so only a new process resets them reliably.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import torch

from everstep.trainer.base.errors import CannotStay

_SWITCHES: Final = (
    "cuda.matmul.allow_tf32",
    "cuda.matmul.fp32_precision",
    "cuda.matmul.allow_fp16_reduced_precision_reduction",
    "cuda.matmul.allow_bf16_reduced_precision_reduction",
    "cuda.matmul.allow_fp16_accumulation",
    "cudnn.allow_tf32",
    "cudnn.conv.fp32_precision",
    "cudnn.benchmark",
    "cudnn.deterministic",
)
_in_training: dict[str, object] = {}


def note() -> None:
    """Record the positions in which this process trains, unless that is done."""
    if not _in_training:
        _in_training.update({name: _position(name) for name in _SWITCHES})


def check() -> None:
    """Raise CannotStay if a switch is in another position than it was in the first iteration."""
    for name, usual in _in_training.items():
        if _position(name) != usual:
            raise CannotStay(f"the script has changed torch.backends.{name} while it trained")


def _position(name: str) -> object:
    try:
        return attrgetter(name)(torch.backends)
    # An older torch lacks the new names, and a newer one refuses the old ones once those are used.
    except (AttributeError, RuntimeError):
        return None
