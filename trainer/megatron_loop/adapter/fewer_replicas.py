"""Megatron's own loop on fewer data-parallel replicas, with the same global batch and samples."""

from __future__ import annotations

from everstep.trainer.megatron_loop.adapter.fewer_replicas_limits import why_not

__all__ = ["PRIVATE", "why_not"]

PRIVATE: tuple[str, ...] = ()
