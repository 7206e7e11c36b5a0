"""The weights that checkpoint.initial names, held against the model."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.description import ModelRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.weights.places import pinned
from everstep.trainer.weights.sources import HuggingFace, Saved, Source

NAMED = 10


def open_initial(config: RunConfig, specs: Sequence[TensorSpec]) -> Source:
    """Raises ModelRefused if the weights cannot be read, or do not fit."""
    initial, allowed = config.checkpoint.initial or "", config.checkpoint.initial_may_differ
    try:
        source = _open(pinned(initial), config)
    except (OSError, ValueError) as error:
        raise ModelRefused(f"checkpoint.initial: {error}") from None
    if misfits := [
        f"  {name} {how}\n"
        for name, how in source.misfits(specs)
        if not any(fnmatchcase(name, pattern) for pattern in allowed)
    ]:
        raise ModelRefused(
            f"checkpoint.initial: {len(misfits)} of the tensors of {initial} do not fit:\n"
            f"{''.join(misfits[:NAMED])}change the model, or allow them by patterns in "
            "checkpoint.initial_may_differ"
        )
    return source


def examined(question: bytes) -> None:
    """`open_initial` for the launcher."""
    config, specs = msgspec.json.decode(question, type=tuple[str, list[TensorSpec]])
    open_initial(RunConfig.model_validate_json(config), specs)


def _open(initial: str, config: RunConfig) -> Source:
    kind, _, name = initial.partition(":")
    if kind == "megatron":
        from everstep.trainer.weights.torch_dist import Megatron

        return Megatron(Path(name), config.model.vocab_size)
    return HuggingFace(name, config.model) if kind == "hf" else Saved(initial)
