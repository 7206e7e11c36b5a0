"""The weights that checkpoint.initial names: held against the model, and read into a slot."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec
from xxhash import xxh32_intdigest

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.description import ModelRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.step.shard_state import ShardState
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


def read_initial(
    config: RunConfig,
    specs: Sequence[TensorSpec],
    states: Sequence[ShardState],
    advanced: Callable[[], None],
) -> int:
    """Fill `states`, but for what the weights lack. Returns a digest of which weights these are."""
    source = open_initial(config, specs)
    for state in states:
        for placement in state.shards.placements:
            whole = source.read(placement.spec, state.master.dtype)
            advanced()
            if whole is not None:
                part = state.local_part(placement.spec, whole)
                state.shards.tensor(state.master, placement).copy_(part)
        state.publish()
    return xxh32_intdigest(source.version.encode())


def _open(initial: str, config: RunConfig) -> Source:
    kind, _, name = initial.partition(":")
    if kind == "megatron":
        from everstep.trainer.weights.torch_dist import Megatron

        return Megatron(Path(name), config.model.vocab_size)
    return HuggingFace(name, config.model) if kind == "hf" else Saved(initial)
