"""The files of a save that are known to hold no state of the script. Any other file may."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from everstep.elastic.checkpoint.megatron_tracker import folder_of
from everstep.elastic.run_files.ownership import RUN, is_ours

MAX_MARKER_BYTES: Final = 4096
SAMPLES: Final = 16
SAMPLE_BYTES: Final = 65536
"""A large file is compared with the checkpoint's in so many pieces of this size."""

_IN_CHECKPOINT: Final = re.compile(
    r"iter_\d+/(__\d+_\d+\.distcp|\.metadata(\.\w+)?|(metadata|integrity)\.json|run_config\.yaml"
    r"|(common|train_state)\.pt|mp_rank_[\d_]+/(model_optim_rng|distrib_optim)\.pt"
    r"|(hf|tokenizer)(/.*)?|modelopt_.*)"
)
"""What Megatron-LM, Bridge and Model Optimizer write. Elsewhere, these may hold a second model."""
_BESIDE_CHECKPOINTS: Final = re.compile(
    r"latest_(checkpointed_iteration\.txt|train_state\.pt|wandb_artifact_path\.txt).*"
    r"|progress\.txt|ft_state\.json|[\w.-]+\.owner.*|everstep(/.*)?|tokens_per_expert(/.*)?"
    r"|(activations|[dw]grads|params)/iter_\d+/mp_rank_[\d_]+\.pth|iter_\d+\.(tar(\.\w+)?|tgz|zip)"
)
_IN_RUN_DIR: Final = re.compile(rf"\.?({'|'.join(RUN)}|allocations|requests)([./].*)?")
_FILE: Final = re.compile(
    r"(train_dataloader_dprank|layer_wise_optimizer_)\d+\.pt|pg_dist_.*|\.(nfs|fuse_hidden)\w+"
    r"|[0-9a-f]{32}-\w+-.*|.*tfevents.*|.*\.(log(\.\d+)?|out|err|png|svg|md|pyc?|sh|md5|sha256)"
    r"|iter_\d+_\d+_local(\.dirty)?\.pt"
    r"|(MD5|SHA\d+)SUMS|((model|run|train|training)_)?(args|config|hparams)\.(json|txt|ya?ml)"
)
"""Megatron's files that may be anywhere, and logs, curves, checksums, code and the job's flags."""
_FOLDER: Final = re.compile(
    r"(\w+[_-])?logs?|tensorboard|\w*wandb(-\w+)?|mlruns|\.cometml-\w+|(torch_)?profiles?"
    r"|__pycache__|torchinductor_.+"
    r"|(\.|(data|datasets?|index|hf|triton|inductor|compile|kernel)[_-])?cache"
)
_WEIGHTS: Final = (".pt", ".pth", ".ckpt", ".safetensors")
_MARKER: Final = re.compile(
    r"[._]?(done|completed?|finished|ready|saved|success|uploaded|marker|latest)(\.txt)?"
    r"|.*\.(done|lock)|(\w+_)?(hash|commit|version)\.(json|txt)",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class HarmlessFiles:
    """Tells which of a job's files a resume cannot need. All paths are absolute."""

    save: Path
    non_persistent: Path
    outputs: Collection[Path] = ()
    """The files and folders that are set aside for something else, such as --tensorboard-dir."""
    is_run_dir: bool = False
    """Whether --save is the run directory too."""

    def by_name(self, path: Path, *, is_folder: bool = False, is_in_call: bool = False) -> bool:
        """Return whether a file, or all within a folder, is harmless by its name.

        Within the call that saves, no folder's name excuses a file, and no folder excuses weights.
        """
        home = self.non_persistent if path.is_relative_to(self.non_persistent) else self.save
        # The folders above --save say nothing about a file beside it.
        name = os.path.relpath(path, home)
        if _IN_CHECKPOINT.fullmatch(name) or _BESIDE_CHECKPOINTS.fullmatch(name):
            return True
        folders = name.split("/")
        if not is_folder and _FILE.fullmatch(folders.pop()):
            return True
        if is_in_call and path.suffix in _WEIGHTS:
            return False
        if self.is_run_dir and _IN_RUN_DIR.fullmatch(name):
            return True
        is_in_folder = not name.startswith("iter_") and any(map(_FOLDER.fullmatch, folders))
        return (is_in_folder and not is_in_call) or any(map(path.is_relative_to, self.outputs))

    def by_content(self, path: Path, iteration: int) -> bool:
        """Return whether a file is gone, a marker, everstep's, or a copy from the checkpoint."""
        try:
            size = path.stat().st_size
        except (FileNotFoundError, NotADirectoryError):
            return True
        if not size or (size <= MAX_MARKER_BYTES and _MARKER.fullmatch(path.name)):
            return True
        if any(_is_of_run(path, folder) for folder in path.parents):
            return True
        checkpoint = folder_of(self.save, iteration)
        originals = checkpoint / path.name, checkpoint / path.parent.name / path.name
        originals_of_megatron = filter(self.by_name, (*originals, self.save / path.name))
        return any(_begins_alike(path, original, size) for original in originals_of_megatron)


def _is_of_run(path: Path, folder: Path) -> bool:
    """Return whether `folder` is some run's directory, as --load may have, and `path` its file."""
    is_named = _IN_RUN_DIR.fullmatch(str(path.relative_to(folder)))
    return bool(is_named) and is_ours(folder, "journal.jsonl")


def _begins_alike(copy: Path, original: Path, size: int) -> bool:
    """Compare the first `size` bytes, since the copy may still be growing."""
    with suppress(OSError), original.open("rb") as expected, copy.open("rb") as found:
        for start in range(0, size, max(SAMPLE_BYTES, size // SAMPLES)):
            length = min(SAMPLE_BYTES, size - start)
            expected.seek(start)
            found.seek(start)
            if expected.read(length) != found.read(length):
                return False
        return True
    return False
