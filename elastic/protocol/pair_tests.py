"""The messages with which nodes test their network in pairs (`health.pair_test`)."""

from __future__ import annotations

import msgspec

from everstep.elastic.protocol.topology import Member


class NodePair(msgspec.Struct, frozen=True, array_like=True):
    """The workers of two nodes, and the host:port of the rendezvous store at which they meet."""

    members: tuple[Member, ...]
    rendezvous: str


class RunPairTest(msgspec.Struct, frozen=True, tag="RunPairTest", array_like=True):
    """The order that each of the `pairs` runs an all-reduce. Key ``commands/pair-test``.

    It applies only until plan `generation` exists, and its time `at` identifies it. The workers
    have `seconds` to meet, and as long again for NCCL. An agent passes on only its own pair.
    """

    generation: int
    at: float
    pairs: tuple[NodePair, ...]
    seconds: float
    avoids_nvlink: bool = False
    """Whether even two nodes of one NVLink domain must use their network adapters."""


class PairTested(msgspec.Struct, frozen=True, tag="PairTested", array_like=True):
    """A worker's answer to the order of the time `at`: its all-reduce's time, or an `error`."""

    at: float
    member: Member
    seconds: float = 0.0
    error: str = ""
    has_run: bool = True
    """Whether it got as far as NCCL. Otherwise the error says nothing about the network."""
