"""Exports the LoRA or DoRA adapters of a Megatron Bridge checkpoint in peft's format."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from everstep.trainer.tools.data.hub import model_location
from everstep.trainer.tools.weights import bridge_export
from everstep.trainer.tools.weights.bridge import has_bridge, hf_source
from everstep.trainer.tools.weights.megatron_model import read_run_config

ROW_PARALLEL: Final = ("linear_proj", "linear_fc2")


@dataclass(frozen=True, slots=True)
class Adapters:
    """The adapters in the checkpoint `folder`, which was saved with the ConfigContainer
    `config`."""

    folder: Path
    config: dict[str, Any]

    @classmethod
    def of(cls, folder: Path) -> Adapters | None:
        """Return a checkpoint's LoRA or DoRA adapters, or None if it holds a full model.

        Raises ValueError or OSError.
        """
        config = read_run_config(folder)
        return cls(folder, config) if isinstance(config.get("peft"), dict) else None

    def write(self, base: str | None, out: Path) -> None:
        """Write the adapters for the Hugging Face model `base`, by default the run's base model."""
        kind = str(self.config["peft"].get("_target_"))
        if kind not in bridge_export.KINDS:
            known = ", ".join(name.rpartition(".")[2] for name in bridge_export.KINDS)
            raise ValueError(
                f"{self.folder} has adapters of type {kind}, but everstep exports only {known}."
            )
        if kind == bridge_export.DORA:
            self._check_dora()
        if not (base := base or hf_source(self.config)):
            raise ValueError(
                f"{self.folder} does not name the Hugging Face model that its adapters were "
                "trained on. Give that model's directory or name with --base."
            )
        if not has_bridge():
            raise ValueError(
                "Exporting adapters needs Megatron Bridge, which is not installed. Run this "
                "command in the job's environment."
            )
        bridge_export.write_adapters(self.folder, kind, str(model_location(base)), out)

    def _check_dora(self) -> None:
        model = self.config.get("model") or {}
        targets = self.config["peft"].get("target_modules")
        tensor = model.get("transformer", model).get("tensor_model_parallel_size", 1)
        # A pattern may match any layer.
        cut = [name for name in targets or ROW_PARALLEL if name.endswith((*ROW_PARALLEL, "*"))]
        if tensor > 1 and cut:
            raise ValueError(
                f"{self.folder} has DoRA on {', '.join(cut)} at TP{tensor}. In these layers Bridge "
                "normalizes each rank's columns separately, so peft would compute a different "
                "model. Train at TP1, or remove these layers from target_modules."
            )
