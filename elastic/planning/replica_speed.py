"""A replica's measured time per sample. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from everstep.ntp.layout.geometry import ReplicaLayout


@dataclass(frozen=True, slots=True)
class ReplicaSpeed:
    """A replica's time per sample (`elastic.planning.pace`), measured while it had `layout`."""

    seconds_per_sample: float
    layout: ReplicaLayout
