"""Recognizes a broken connection between ranks by the text of its error. This module is pure.

The type says little. Depending on its version and the operation, torch raises a `DistError` or a
plain `RuntimeError`, or aborts the process.
"""

from __future__ import annotations

import re
from typing import Final

OF_NCCL: Final = re.compile(
    r"nccl(Remote|System)Error"
    r"|(NCCL|nccl).*(remote process exited or there was a network error|unhandled system error)"
)
"""The errors with which NCCL reports a lost peer or a failed link."""
_OF_GLOO: Final = re.compile(
    "gloo.*(Connection (closed|reset|refused)|Timed out|Broken pipe)", re.DOTALL
)
_OF_TORCH: Final = re.compile(
    "NCCL communicator was aborted|NCCL operation timed out|collective operation timeout"
    r"|Aborting process on rank \d+ due to timeout"
)


def is_network_error(text: str) -> bool:
    """Return whether an error says that a peer is gone, unreachable or too late."""
    return any(pattern.search(text) for pattern in (OF_NCCL, _OF_GLOO, _OF_TORCH))
