"""Where a job's flags make Megatron write, and what it hands to a distributed checkpoint."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final

from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.checkpoint.skipped import NON_PERSISTENT
from everstep.trainer.features.snapshots.added_state.harmless_files import HarmlessFiles
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call

_FLAGS: Final = (
    "config_logger_dir",
    "data_cache_path",
    "logits_save_dir",
    "memory_snapshot_path",
    "non_persistent_local_ckpt_dir",
    "result_rejected_tracker_filename",
    "tensorboard_dir",
    "wandb_save_dir",
)
_VARIABLES: Final = (
    *("CUDA_CACHE_PATH", "HF_HOME", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"),
    *("WANDB_CACHE_DIR", "WANDB_DATA_DIR"),
)


def harmless_files(location: str, run_dir: Path) -> HarmlessFiles:
    """Describe what Megatron, its libraries and everstep write beside the checkpoints."""
    flags = library.current().arguments()
    save = path_of(location).resolve()
    named = [run_dir, Path("/dev"), Path("/sys")]
    named += filter(None, (getattr(flags, name, None) for name in _FLAGS))
    named += map(Path, filter(None, map(os.environ.get, _VARIABLES)))
    resolved = (path_of(path).resolve() for path in named)
    non_persistent = getattr(flags, "non_persistent_global_ckpt_dir", None)
    return HarmlessFiles(
        save,
        path_of(non_persistent).resolve() if non_persistent else save / NON_PERSISTENT,
        [path for path in resolved if not save.is_relative_to(path)],
        is_run_dir=run_dir.resolve() == save,
    )


class Outputs:
    """The hooks around evaluations, and for each saved state dict, whichever code has built it."""

    def __init__(
        self, show: Callable[[object], None], evaluating: Callable[[], AbstractContextManager[None]]
    ) -> None:
        self._show = show
        self._evaluating = evaluating

    def evaluate(self, call: Call) -> Any:
        with self._evaluating():
            return call()

    def save(self, call: Call) -> Any:
        self._show(call.arguments["sharded_state_dict"])
        return call()
