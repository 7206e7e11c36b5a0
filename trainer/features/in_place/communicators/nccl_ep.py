"""Releases NCCL EP, which Transformer Engine sets up on the communicator of a process group.

The release needs no other rank. But it waits for the GPU, and then removes its buffers from the
communicator, which an abort would have freed. No abort ends NCCL EP's own kernels either. So a
rank keeps its process only if it keeps that communicator.
"""

from __future__ import annotations

import sys
from typing import Final

_MODULE: Final = "transformer_engine.pytorch.ep"


def is_set_up() -> bool:
    """Return whether this process has a context of NCCL EP."""
    module = sys.modules.get(_MODULE)
    if ask := getattr(module, "is_ep_bootstrapped", None):
        return bool(ask())
    # Its first versions have only this.
    return bool(getattr(module, "_BOOTSTRAPPED", False))


def has_borrowed(group: object) -> bool:
    """Return whether NCCL EP uses the communicator of a process group, or does not tell."""
    return is_set_up() and getattr(sys.modules[_MODULE], "get_ep_group", lambda: group)() is group


def release() -> None:
    """Free NCCL EP's context and buffers, if it has any. The GPU must be idle."""
    if is_set_up():
        sys.modules[_MODULE].ep_finalize()
