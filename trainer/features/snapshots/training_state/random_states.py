"""The states of the random number generators that Megatron keeps in a checkpoint.

A process draws some numbers only once, so that a resume from a checkpoint draws them again. A
recovery from a snapshot must not.
"""

from __future__ import annotations

import random
import struct
import sys
from typing import Any

import numpy as np
import torch
from torch import Tensor

from everstep.trainer.base.numpy_state import numpy_state
from everstep.trainer.hooks import rng_tracker
from everstep.trainer.hooks.wrapping import Call


class RepeatedCapture:
    """Undoes the draws of --cuda-graph-impl local, which warms up when it captures its graphs."""

    def __init__(self) -> None:
        self._has_captured = False

    def capture(self, call: Call) -> Any:
        if self._has_captured:
            return call()
        self._has_captured = True
        before = random_states()
        result = call()
        load_random_states(before)
        return result


def random_states() -> dict[str, Any]:
    """Return the states of this rank's generators. Few jobs wait for the GPU here."""
    version, words, gaussian = random.getstate()
    kind, keys, *rest = numpy_state()
    return {
        # torch.save would call Python for each of the 625 words.
        "python": (version, struct.pack(f"{len(words)}I", *words).hex(), gaussian),
        "numpy": (kind, np.asarray(keys, np.uint32).tobytes().hex(), *rest),
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.default_generators[torch.cuda.current_device()].get_state(),
        "tracker": rng_tracker.states(),
        "router biases": {layer: bias.cpu() for layer, bias in _router_biases().items()},
    }


def load_random_states(saved: dict[str, Any]) -> None:
    """Restore the result of `random_states`."""
    version, words, gaussian = saved["python"]
    # The snapshots of everstep 0.4 have a tuple here, and a tensor for numpy.
    random.setstate((version, _words(words) if isinstance(words, str) else words, gaussian))
    kind, keys, *rest = saved["numpy"]
    keys = np.array(_words(keys) if isinstance(keys, str) else keys.tolist(), np.uint32)
    np.random.set_state((kind, keys, *rest))
    torch.set_rng_state(saved["torch"])
    torch.cuda.set_rng_state(saved["cuda"])
    rng_tracker.load(saved["tracker"])
    for layer, bias in saved.get("router biases", {}).items():
        _router_biases().setdefault(layer, bias.cuda()).copy_(bias)


def _router_biases() -> dict[int, Tensor]:
    """Return what a negative --moe-router-force-biased has drawn for each layer."""
    module = sys.modules.get("megatron.core.transformer.moe.moe_utils")
    return getattr(getattr(module, "RandomSTEShared", None), "_cache", {})


def _words(text: str) -> tuple[int, ...]:
    return tuple(memoryview(bytes.fromhex(text)).cast("I"))
