"""Has Megatron Bridge export its own checkpoints, of architectures that everstep lacks."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from everstep.trainer.tools.data.hub import model_location
from everstep.trainer.tools.weights import bridge_export
from everstep.trainer.tools.weights.megatron_model import read_run_config
from everstep.trainer.tools.weights.torch_dist import TorchDistReader


def has_bridge() -> bool:
    """Return whether Megatron Bridge is installed, and not only Megatron-LM's part of it."""
    found = find_spec("megatron") and find_spec("megatron.bridge")
    folders = found.submodule_search_locations if found else None
    return any(Path(folder, "training").is_dir() for folder in folders or ())


def write_bridges_checkpoint(folder: Path, base: str | None, out: Path) -> None:
    """Have Megatron Bridge export one of its own checkpoints to Hugging Face format.

    `base` is a Hugging Face model with the same architecture. It defaults to the model that the
    checkpoint's run_config.yaml names. Raises ValueError or OSError.
    """
    # Opening the checkpoint reports a truncated file by name, which Bridge would not.
    TorchDistReader(folder)
    if not has_bridge():
        raise ValueError(
            f"Exporting {folder} needs Megatron Bridge, which saved it but is not installed. Run "
            "this command in the job's environment."
        )
    if not (base := base or hf_source(read_run_config(folder))):
        raise ValueError(
            f"{folder} names no Hugging Face model, which Megatron Bridge needs for the export. "
            "Give a model of the same architecture with --base."
        )
    print(f"Exporting with Megatron Bridge, in the architecture of {base}.", file=sys.stderr)
    bridge_export.write_model(folder, str(model_location(base)), out)


def hf_source(config: dict[str, Any]) -> str | None:
    """Return the Hugging Face model that a Bridge run names in its ConfigContainer, if any."""
    model = config.get("model") or {}
    checkpoint = config.get("checkpoint") or {}
    pretrained = checkpoint.get("pretrained_checkpoint")
    if pretrained and Path(pretrained, "config.json").exists():
        return str(pretrained)
    named = (model.get("extra_checkpoint_metadata") or {}) | model
    return checkpoint.get("hf_source_path") or named.get("hf_model_id")
