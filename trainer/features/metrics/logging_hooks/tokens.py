"""Counts the tokens of a step. --seq-length is not the length of a sample in every job."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from typing import Any


def tokens_of(samples: int, packed: float | None, args: Namespace, model: Sequence[Any]) -> int:
    """Return the number of tokens in a step of `samples` samples.

    `packed` is Megatron's token count for packed sequences, if the step had any.
    """
    # Without a scheduler, that count includes the evaluation before the step.
    if packed and getattr(args, "sequence_packing_scheduler", None):
        return round(packed)
    if getattr(args, "sft", False) and (row := getattr(args, "max_seq_length_per_sample", None)):
        return int(samples * row)
    encoder = args.seq_length or 0
    decoder = getattr(args, "decoder_seq_length", None)
    if decoder and _is_t5(model[0]):
        return int(samples * (encoder + decoder))
    # In a vision-language model, the decoder's length includes the tokens of the images.
    return int(samples * (decoder or encoder))


def _is_t5(chunk: Any) -> bool:
    while hasattr(chunk, "module"):
        chunk = chunk.module
    return any(kind.__name__ == "T5Model" for kind in type(chunk).__mro__)
