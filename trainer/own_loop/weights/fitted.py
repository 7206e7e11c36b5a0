"""Adapts stored weights to a model that may have a larger vocabulary or fewer layers.

Every tensor that is initialized or skipped is reported to the user.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from math import prod
from typing import Final, NamedTuple

import torch
from torch import Tensor

from everstep.elastic.planning.explain import few
from everstep.health.formatting import counted
from everstep.ntp.layout.atoms import VOCAB_ROW, TensorSpec
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.weights.hf_files import LATER_LAYERS, MULTI_TOKEN, layer_of
from everstep.trainer.weights.hf_names import Cut
from everstep.trainer.weights.sources import Saved, WeightSource

NAMED: Final = 10


class _Rows(NamedTuple):
    """A stored tensor with one row per token id. The rows after the first `trained` are padding."""

    name: str
    shape: tuple[int, ...]
    trained: int


class Fitted(WeightSource):
    """Stored weights, adapted to the model of a job. Raises ModelRefused if they do not fit it."""

    def __init__(
        self, source: WeightSource, config: RunConfig, specs: Sequence[TensorSpec]
    ) -> None:
        self._source, self._config, self._ids = source, config, config.model.vocab_size
        self.shapes, self.version, self.unread = source.shapes, source.version, dict(source.unread)
        self._adds_zeros = config.adapts_megatron_script
        """A Megatron script's new rows may be its padding, which Megatron loads as zeros."""
        self._layers = 1 + max(layer_of(spec.name) or 0 for spec in specs)
        self._rows = {spec.name: rows for spec in specs if (rows := self._rows_of(spec))}
        has_mtp = any(map(_is_mtp, self.shapes))
        self._drawn = {spec.name: "" for spec in specs if _is_mtp(spec.name) and not has_mtp}
        """The model's tensors that are initialized from the seed, each with its allowed
        mismatch."""
        stored = [spec for spec in specs if spec.name not in self._drawn]
        validation_errors = {}
        for spec in stored:
            for name, how in () if spec.name in self._rows else source.validation_errors_of(spec):
                validation_errors[name] = how
                self._drawn.setdefault(spec.name, f"{name} {how}")
        for name in source.left_over(stored):
            if (layer_of(name) or 0) >= self._layers:
                self.unread[name] = LATER_LAYERS
            elif _is_mtp(name):
                self.unread[name] = MULTI_TOKEN
            else:
                validation_errors[name] = "is not in the model"
                self.unread[name] = "checkpoint.initial_may_differ"
        if lines := [
            f"  {n} {how}\n" for n, how in validation_errors.items() if not self._allows(n)
        ]:
            raise ModelRefused(
                f"checkpoint.initial: {len(lines)} of the tensors of {config.checkpoint.initial} "
                f"do not fit the model:\n{''.join(lines[:NAMED])}Change the model, or add patterns "
                "for these tensors to checkpoint.initial_may_differ, which initializes them from "
                "the seed."
            )

    def read(self, spec: TensorSpec, dtype: torch.dtype) -> Tensor | None:
        """Read a tensor as `WeightSource.read` does, and resize its vocabulary if needed.

        The row of a new token id is the mean of the trained rows, so that it gets an average logit.
        Random rows could take most of the probability.
        """
        if spec.name in self._drawn:
            return None
        if (rows := self._rows.get(spec.name)) is None:
            return self._source.read(spec, dtype)
        stored, ours = prod(rows.shape[:-1]), prod(spec.shape[:-1])
        values = torch.zeros(max(stored, ours), spec.shape[-1], dtype=dtype)
        self._source.fill(Cut(rows.name, values[:stored].view(rows.shape), rows.shape))
        if self._adds_zeros:
            values[rows.trained :] = 0
        elif rows.trained < self._ids:
            # Every worker needs the same bits, and numpy adds row by row on every CPU.
            mean = values[: rows.trained].numpy().mean(axis=0, dtype="float64")
            values[rows.trained : self._ids] = torch.from_numpy(mean)
        return values[:ours].view(spec.shape)

    def notes(self) -> Iterator[str]:
        """Yield notes on the checkpoint tensors that are resized, skipped or newly initialized."""
        ids, names = self._ids, " and ".join(rows.name for rows in self._rows.values())
        for trained in {rows.trained for rows in self._rows.values()} - {ids}:
            yield f"The vocabulary is resized from {trained:,} to {ids:,} token ids: " + (
                f"the {trained:,} trained rows of {names} are kept, and {ids - trained:,} new ones "
                f"start at {'zero, as in Megatron' if self._adds_zeros else 'their mean'}."
                if ids > trained
                else f"the first {ids:,} rows of {names} are kept, and the other "
                f"{trained - ids:,} are treated as padding."
            )
        for part, count in Counter(self.unread.values()).items():
            keys = [name for name, reason in self.unread.items() if reason == part]
            if part == LATER_LAYERS:
                left = len(set(map(layer_of, keys)))
                yield (
                    f"The model has the first {self._layers} of {self._layers + left} layers. The "
                    f"remaining {left} are not read."
                )
            else:
                listed = ", ".join(few(_folded(keys)))
                yield f"The model does not read {counted(count, 'tensor')} ({part}): {listed}"
        if mtp := [name for name, why in self._drawn.items() if not why]:
            yield (
                f"The {len(mtp)} tensors of multi-token prediction (mtp.*) are initialized from "
                "the seed. To train without them, set model.megatron.mtp_num_layers to null."
            )
        if drawn := [f"{name} (the stored {why})" for name, why in self._drawn.items() if why]:
            yield (
                f"checkpoint.initial_may_differ initializes {counted(len(drawn), 'tensor')} from "
                "the seed:\n  " + "\n  ".join(_folded(drawn))
            )

    def _allows(self, name: str) -> bool:
        return any(
            fnmatchcase(name, pattern) for pattern in self._config.checkpoint.initial_may_differ
        )

    def _rows_of(self, spec: TensorSpec) -> _Rows | None:
        """Return the stored name, shape and vocabulary size of an embedding or output layer.

        Returns None for any other tensor, or if the layer must not be loaded from the checkpoint.
        """
        if spec.axis != VOCAB_ROW or spec.atom_dim or len(spec.shape) < 2:
            return None
        name = next(iter(self._source.cuts(spec, torch.empty(spec.shape, device="meta")))).name
        shape, checkpoint = self.shapes.get(name, ()), self._config.checkpoint
        if len(shape) < 2 or shape[-1] != spec.shape[-1]:
            return None
        rows = _Rows(name, shape, self._source.token_ids or prod(shape[:-1]))
        if rows.trained < self._ids:
            # Rows that were trained with another tokenizer are meaningless.
            is_other = "tokenizer" in checkpoint.initial_may_differ and self._allows(name)
            return None if is_other else rows
        # Megatron does not record its padding, nor does a run whose softmax included the padding.
        may_be_padding = (checkpoint.initial or "").startswith("megatron:") or (
            isinstance(self._source, Saved) and not self._source.token_ids and shape == spec.shape
        )
        is_cut = may_be_padding or "vocab_size" in checkpoint.initial_may_differ
        if rows.trained == self._ids or is_cut:
            return rows
        if self._allows(name):
            return None
        raise ModelRefused(
            f"checkpoint.initial: {checkpoint.initial} has {rows.trained:,} token ids, but "
            f"model.vocab_size is only {self._ids:,}. Set it to {rows.trained}, which may exceed "
            "the tokenizer's size, or add vocab_size to checkpoint.initial_may_differ to keep only "
            f"the first {self._ids:,} rows."
        )


def _is_mtp(name: str) -> bool:
    return name.startswith("mtp.")


def _folded(lines: Sequence[str]) -> list[str]:
    """Merge the message lines about tensors whose names differ only in their layer number."""
    alike = defaultdict(list)
    for line in lines:
        alike[re.sub(r"layers\.\d+", "layers.N", line)].append(line)
    return [
        f"{line} for N in {', '.join(str(layer_of(name.removeprefix('mtp.'))) for name in some)}"
        if len(some) > 1
        else some[0]
        for line, some in alike.items()
    ]
