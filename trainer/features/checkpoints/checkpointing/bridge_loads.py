"""Makes Megatron Bridge load the checkpoint that a plan names, or none."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from everstep.elastic.checkpoint.paths import path_of
from everstep.trainer.features.checkpoints.checkpointing.loads import FULL_LOAD, Folders
from everstep.trainer.features.snapshots.training_state.optimizer_state import IS_RELOADED
from everstep.trainer.hooks.bridge.config import fields_of
from everstep.trainer.hooks.wrapping import Call, around


class BridgeLoads:
    """The hooks around Bridge's loads, each of which runs in the context `guard`.

    The script's config decides what is loaded, unless one of the `load_` methods is called.
    """

    def __init__(self, guard: Callable[[], AbstractContextManager[None]], folders: Folders) -> None:
        self._guard = guard
        self._folders = folders
        self._edit: Callable[[Any], None] = lambda _: None
        self._should_load: bool | None = None
        self._given: list[tuple[Any, str, object]] = []
        """The section, name and value of each setting that everstep has overridden."""

    def validate(self, call: Call) -> None:
        config = call.arguments["cfg"]
        self._folders.keep_in(config.checkpoint)
        before = dict(vars(config.checkpoint))
        self._edit(config)
        edited = (name for name, it in before.items() if vars(config.checkpoint)[name] is not it)
        self._given += [(config.checkpoint, name, before[name]) for name in edited]
        if config.train.exit_signal_handler:
            self._given.append((config.train, "exit_signal_handler", True))
        call()

    def pretrain(self, call: Call) -> Any:
        """Give the script its config back, which it may pass to another call."""
        try:
            return call()
        finally:
            while self._given:
                setattr(*self._given.pop())

    def create_manager(self, call: Call) -> Any:
        around(manager := call(), "load", self.load)
        return manager

    def create_mimo_manager(self, call: Call) -> Any:
        """With non-persistent checkpoints, the MIMO loop loads without asking `should_load`."""
        manager = call()
        if self._should_load is False:
            around(manager, "load", lambda _: None)
        return manager

    def should_load(self, call: Call) -> Any:
        return self.load(call) if self._should_load is None else self._should_load

    def restore_data_loader(self, call: Call) -> Any:
        return None if self._should_load is False else self.load(call)

    def load(self, call: Call) -> Any:
        with self._guard():
            return call()

    def load_snapshot(self, _: object) -> None:
        """Make Bridge load nothing except a PEFT base model.

        The snapshot is restored in Bridge's next call, before any of the script's code runs.
        """
        self._should_load = False

    def load_checkpoint(self, iteration: int) -> None:
        """Make Bridge load the full state of `iteration` from checkpoint.save."""

        def edit(config: Any) -> None:
            checkpoint = config.checkpoint
            checkpoint.load = checkpoint.save
            # With a step, Bridge does not look at its non-persistent checkpoints.
            checkpoint.ckpt_step = None if self._folders.non_persistent else iteration
            fields_of(checkpoint).update(FULL_LOAD)

        self._edit = edit
        # Bridge would start from scratch if it did not see its tracker files.
        self._should_load = True

    def load_as_at_job_start(self, iteration: int) -> None:
        """Make Bridge load the checkpoint of `iteration`, from which the job first started.

        Bridge would otherwise load a newer one that this job or another has saved there since.
        """

        def edit(config: Any) -> None:
            checkpoint = config.checkpoint
            if checkpoint.ckpt_step or (checkpoint.finetune and config.peft is None):
                return
            if path_of(checkpoint.load, f"iter_{iteration:07}").is_dir():
                checkpoint.ckpt_step = iteration
            elif iteration == 0 and latest_iteration(checkpoint.load):
                checkpoint.load = None

        self._edit = edit


def load_base_model(call: Call) -> Any:
    """Load the base model, and mark the parameters that the load writes to.

    With PEFT, Bridge reads checkpoint.pretrained_checkpoint at every start, so snapshots can omit
    those frozen parameters. The checkpoint may lack some of the model's parameters.
    """
    parameters = [p for chunk in call.arguments["model"] for p in chunk.parameters()]
    versions = [p._version for p in parameters]
    loaded = call()
    for parameter, version in zip(parameters, versions, strict=True):
        if parameter._version != version:
            setattr(parameter, IS_RELOADED, True)
    return loaded
