"""Finds the files that a script saves with Megatron's checkpoints, whatever code writes them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from everstep.elastic.checkpoint.megatron_tracker import folder_of, tracked_iteration

SAME_SAVE_SECONDS: Final = 600
"""A file that is this much older or newer than a checkpoint is the work of another program."""
_STOCK: Final = re.compile(
    r"\..*|.*\.distcp|mp_rank_[\d_]+|(metadata|integrity)\.json|run_config\.yaml|hf|tokenizer.*"
    r"|(common|(latest_)?train_state|model_optim_rng|distrib_optim|layer_wise_optimizer_\d+)\.pt"
    r"|train_dataloader_dprank\d+\.pt|modelopt_.*|pg_dist_.*|.*_index\.npy"
)
"""What Megatron-LM, Bridge and Model Optimizer write."""
_NOTE: Final = re.compile(
    r"_?(done|completed?|finished|ready|saved|success|uploaded|marker)(\.txt)?"
    r"|.*\.(done|lock|log|md|md5|py|sh|sha256|tmp|ya?ml)"
    r"|(\w+_)?(args|config|hparams|hash|commit|version)\.(json|txt)",
    re.IGNORECASE,
)
_TENSORS: Final = {".pt", ".pth", ".pkl", ".npy", ".npz", ".bin", ".safetensors", ".ckpt"}


def own_file(save: str, iteration: int) -> Path | None:
    """Return a file that may have state of the script, unless storage fails.

    It belongs to the checkpoint of `iteration`, or to the newest one if that is 0.
    """
    with suppress(OSError):
        iteration = iteration or tracked_iteration(save) or 0
        folder = folder_of(save, iteration)
        inside = sorted(folder.iterdir())
        # One rank's file tells the time, which spares storage a request for each of the others.
        saved = next((path for path in inside if _STOCK.fullmatch(path.name)), folder)
        for path in *inside, *folder.glob("mp_rank_00*/*"), *_beside(Path(save), iteration):
            if not (_STOCK.fullmatch(path.name) or _NOTE.fullmatch(path.name)):
                status = path.stat()
                seconds = abs(status.st_mtime - saved.stat().st_mtime)
                if (status.st_size or path.is_dir()) and seconds < SAME_SAVE_SECONDS:
                    return path
    return None


def _beside(save: Path, iteration: int) -> Iterator[Path]:
    """Yield what looks like state in --save, which often has logs and data too."""
    number = re.compile(rf"(^|[/_-]|step|iter)0*{iteration}[/_.]")
    for path in sorted(save.iterdir()):
        if path.suffix in _TENSORS or (path.suffix == ".json" and number.search(path.name)):
            yield path
        elif not re.fullmatch(r"iter_\d+|everstep", path.name):
            tensors = (inner for inner in path.glob("*") if inner.suffix in _TENSORS)
            yield from (inner for inner in tensors if number.search(f"{path.name}/{inner.name}"))
