"""Tells whether a standby could start CUDA as its rank's script does. This does not import torch.

CUDA, cuBLAS and torch's allocator read their variables once. A standby knows only those that the
script sets before its imports, so each rank checks that the script has set no others.
"""

from __future__ import annotations

import os
import re
from typing import Final

_NAMES: Final = re.compile(r"CUDA_|CUBLAS|\w*TF32_|TORCH_BLAS|PYTORCH_\w*(ALLOC_CONF|CUDA_MEMORY)")
_OF_TORCH: Final = "CUDA_MODULE_LOADING", "LAZY"
"""Some versions of torch set this as they start CUDA."""
_of_standby: list[dict[str, str]] = []


def remember() -> None:
    """Note the variables with which this process would start CUDA without the script."""
    _of_standby[:] = [_present()]


def are_unchanged() -> bool:
    """Return whether the variables were noted, and are still the same."""
    return _of_standby == [_present()]


def _present() -> dict[str, str]:
    return dict(it for it in os.environ.items() if _NAMES.match(it[0]) and it != _OF_TORCH)
