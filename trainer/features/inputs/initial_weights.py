"""Keeps a script from taking a new run for a resume, and so from training without its base model.

Some scripts resume whenever --save exists. It did not when the script was read, but the launcher
has since put its own files there.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from everstep.elastic.run_files.output import say
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.hooks import arguments, corrections
from everstep.trainer.hooks.wrapping import Call


@dataclass(frozen=True)
class InitialWeights:
    """The hooks that restore the loading flags of the read, in a plan that loads as these say."""

    assignment: RankContext

    def validate(self, call: Call) -> Any:
        arguments.edit(call.arguments["args"], self._restore)
        return call()

    def validate_bridge(self, call: Call) -> Any:
        self._restore(call.arguments["cfg"].checkpoint)
        return call()

    def _restore(self, flags: Any) -> None:
        corrections.has_seen_load_flags = True
        config = self.assignment.config
        read = config.megatron.load
        save = config.checkpoint.location
        has_own_folder = read.folder and not is_same_folder(read.folder, save)
        base = read.folder if has_own_folder else read.pretrained
        if not base or not is_same_folder(flags.load, save) or flags.pretrained_checkpoint:
            return
        corrections.made.add(corrections.NO_BASE_MODEL)
        flags.load = read.folder
        flags.pretrained_checkpoint = read.pretrained
        flags.finetune = read.finetune
        flags.ckpt_step = read.step
        for option in read.resets:
            name = option.removeprefix("--").replace("-", "_")
            if hasattr(flags, name):
                setattr(flags, name, True)
            else:  # Bridge has `load_optim` instead of `no_load_optim`.
                setattr(flags, name.removeprefix("no_"), False)
        if self.assignment.rank == 0:
            say(
                f"WARNING: The script chose to load {base} when it was read, and now "
                f"{save}. The job loads {base}. everstep creates --save before the first "
                "checkpoint, so let the script look for latest_checkpointed_iteration.txt in it."
            )
