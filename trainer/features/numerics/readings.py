"""Decodes the metrics and the readings of the loss curve that a vote brings to all ranks."""

from __future__ import annotations

from typing import Final

import msgspec

from everstep.elastic.protocol.messages import StepMetrics
from everstep.trainer.features.numerics.judging.loss_curve import Reading

METRICS: Final = msgspec.msgpack.Decoder(dict[int, tuple[StepMetrics, Reading]])


def readings_in(encoded: bytes) -> list[Reading]:
    """Return the readings of the steps in a vote's metrics, oldest first."""
    return [reading for _, reading in METRICS.decode(encoded).values()]
