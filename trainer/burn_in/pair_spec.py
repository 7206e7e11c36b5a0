"""What the process of one GPU is told about its pair test."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class PairRank:
    """One of `size` ranks, which meet under `prefix` in the store at `rendezvous`.

    They have `seconds` to meet, and as long again for NCCL. Errors call this one by its `name`.
    """

    name: str
    gpu: int
    rank: int
    size: int
    rendezvous: str
    prefix: str
    seconds: float
    token: str = ""
    avoids_nvlink: bool = False
