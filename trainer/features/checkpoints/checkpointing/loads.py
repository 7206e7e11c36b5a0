"""Makes Megatron-LM load the checkpoint or snapshot that a plan names, whatever its flags say."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from everstep.elastic.checkpoint.megatron_tracker import (
    folder_of,
    latest_iteration,
    tracked_iteration,
)
from everstep.elastic.checkpoint.skipped import set_aside
from everstep.elastic.run_files.output import say
from everstep.trainer.base.errors import StateChanged
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.features.snapshots.added_state import audit
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.features.steps import order
from everstep.trainer.hooks import arguments, corrections, library
from everstep.trainer.hooks.setup_results import stock_results
from everstep.trainer.hooks.wrapping import Call

FULL_LOAD: Final = dict.fromkeys(
    ("finetune", "load_main_params_from_ckpt", "no_load_optim", "no_load_rng"), False
)
"""The flags that load a checkpoint's full state. A script's defaults would replace None."""
_SHARED_LOADS: Final = (
    *("ckpt_fully_parallel_load", "fully_parallel_load"),
    *("use_torch_fsdp2", "use_megatron_fsdp", "use_custom_fsdp"),
)
"""The flags with which a replica reads only a share of the weights."""


class Folders(NamedTuple):
    """The --save that the script chose at the job's start, if any, and whether --load was the same.

    A script may name a new folder whenever it runs, for example after the time of day.
    """

    save: str | None
    is_loaded: bool
    non_persistent: int | None = None
    """The iteration to load from the non-persistent checkpoints, 0 to load none of them, or None
    to leave that to the flags."""

    def keep_in(self, settings: Any) -> None:
        """Set the attributes `save` and `load` of Megatron's flags or checkpoint config."""
        if self.save is not None:
            if not is_same_folder(settings.save, self.save):
                corrections.made.add(corrections.OTHER_SAVE)
            for name in ["save", "load"] if self.is_loaded and settings.load else ["save"]:
                if not is_same_folder(getattr(settings, name), self.save):
                    setattr(settings, name, self.save)


class MegatronLoads:
    """The hooks around Megatron-LM's loads, each of which runs in the context `guard`.

    The script's flags decide what is loaded, unless one of the `load_` methods is called.
    """

    def __init__(self, guard: Callable[[], AbstractContextManager[None]], folders: Folders) -> None:
        self._guard = guard
        self._folders = folders
        self._restore: Callable[[TrainingState], None] | None = None
        self._restored: TrainingState | None = None
        self._is_starting = True
        self._has_loaded = False
        self._edit: Callable[[Namespace], None] = lambda _: None
        self._load: Callable[[Call], Any] = lambda call: call()

    def validate(self, call: Call) -> Any:
        arguments.edit(call.arguments["args"], self._edit)
        arguments.edit(call.arguments["args"], _hide_empty_save_from_modelopt)
        return call()

    def initialize(self, call: Call) -> Any:
        # Not at validation, after which a script may append to the folder's name.
        initialized = call()
        self._keep_folders()
        return initialized

    def set_up(self, call: Call) -> Any:
        self._is_starting = True
        self._keep_folders()
        _clear_for_upcycling(library.current().arguments(), self._folders.save)
        try:
            return call()
        except FileNotFoundError as error:
            if self._restored is None:
                raise
            raise StateChanged(
                f"the script needs {error.filename} to resume at iteration "
                f"{self._restored.iteration}; let it skip that file if it is missing, and pass its "
                "state to everstep.register_state"
            ) from error

    def load_without_flag(self, call: Call) -> Any:
        """Restore a snapshot even if the job has no --load, and so Megatron has loaded nothing."""
        built = call()
        if self._restore is not None and self._restored is None:
            if library.current().first_iteration():
                raise StateChanged(order.LOAD_BYPASSED)
            self._restored = TrainingState(*stock_results(built))
            self._restore(self._restored)
        return built

    def train(self, call: Call) -> Any:
        # From now on, a load is the script's own rollback.
        self._is_starting = self._has_loaded = False
        self._restore = self._restored = None
        self._keep_folders()
        return call()

    def load(self, call: Call) -> Any:
        """Load the plan's state in place of the job's checkpoint, but not of a teacher's."""
        given = call.arguments
        args = library.current().arguments()
        is_own = given.get("optimizer") is not None or (args.skip_train and not self._has_loaded)
        # Up to 0.20, RL loads its reference model in `train`, and then the job's weights again.
        is_of_rl = self._restore is None and getattr(args, "perform_rl_step", False)
        if not (is_of_rl or (is_own and self._is_starting)):
            return call()
        self._has_loaded = True
        if self._restore is None:
            with self._guard():
                return self._load(call)
        model = given.get("ddp_model") or given["model"]
        state = TrainingState(model, given["optimizer"], given["opt_param_scheduler"])
        self._restore(state)
        self._restored = state
        # What else a fork returns is 0, as without a checkpoint.
        return state.iteration, state.flops, *[0] * (audit.results_of_load() - 2)

    def load_snapshot(self, restore: Callable[[TrainingState], None]) -> None:
        """Make Megatron call `restore` instead of loading a checkpoint."""

        def edit(args: Namespace) -> None:
            args.moe_use_upcycling = False

        def warn_and_restore(state: TrainingState) -> None:
            args = library.current().arguments()
            if args.rank == 0 and getattr(args, "fim_data", None):
                say(
                    "WARNING: With --fim-data, a snapshot lacks the data set's random state, as a "
                    "checkpoint does. Different spans are filled after this recovery."
                )
            restore(state)

        self._edit = edit
        self._restore = warn_and_restore

    def load_checkpoint(self, iteration: int) -> None:
        """Make Megatron load the full state of `iteration` from --save, whatever the flags say."""

        def edit(args: Namespace) -> None:
            if _saves_only_progress(args):
                args.override_ckpt_iteration = iteration
                return
            self._folders = self._folders._replace(is_loaded=True)
            args.load = self._folders.save
            args.ckpt_step = iteration
            vars(args).update(FULL_LOAD, moe_use_upcycling=False)
            args.pretrained_checkpoint = args.override_ckpt_iteration = None

        self._edit_own_loads(edit)

    def load_as_at_job_start(self, iteration: int) -> None:
        """Make Megatron load the checkpoint of `iteration`, from which the job first started.

        Megatron would otherwise load a newer one that this job or another has saved there since.
        """

        def edit(args: Namespace) -> None:
            override = getattr(args, "override_ckpt_iteration", None)
            save = (self._folders.is_loaded and self._folders.save) or args.load
            if not save or args.finetune or args.ckpt_step or override is not None:
                return
            if folder_of(save, iteration).is_dir():
                args.ckpt_step = iteration
            elif iteration == 0 and latest_iteration(save):
                args.load = None

        self._edit_own_loads(edit)

    def _keep_folders(self) -> None:
        self._folders.keep_in(library.current().arguments())

    def _edit_own_loads(self, edit: Callable[[Namespace], None]) -> None:
        """Change how Megatron loads the job's own checkpoint, without affecting its other loads.

        `edit` changes the flags. Megatron later uses some of them to load a distillation teacher or
        the reference model of RL. Those loads must see the flags as the user gave them.
        """
        given: dict[str, Any] = {}
        edited: dict[str, Any] = {}

        def note_and_edit(args: Namespace) -> None:
            for name in "ckpt_step", "pretrained_checkpoint":
                # The container has the edited value, unless the script has set its own.
                if name not in edited or getattr(args, name) != edited[name]:
                    given[name] = getattr(args, name)
            edit(args)
            edited.update({name: getattr(args, name) for name in given})

        def load_own(call: Call) -> Any:
            args = library.current().arguments()
            if getattr(args, "perform_rl_step", False) and args.load is None:
                return call()
            vars(args).update(edited)
            with self._choosing_non_persistent():
                loaded = call()
            vars(args).update(given)
            return loaded

        self._edit = note_and_edit
        self._load = load_own

    def _choosing_non_persistent(self) -> AbstractContextManager[Any]:
        """Hide non-persistent checkpoints but the plan's, since Megatron prefers a newer one."""
        from megatron.training import checkpointing

        if self._folders.non_persistent is None:
            return nullcontext()
        found = self._folders.non_persistent or -1
        return patch.object(checkpointing, "_get_non_persistent_iteration", lambda *_, **__: found)


def read_in_full() -> tuple[bool, bool]:
    """Return whether each replica reads all its weights, and all its optimizer state, in a load."""
    args = library.current().arguments()
    weights = not any(getattr(args, name, False) for name in _SHARED_LOADS)
    return weights, weights and not getattr(args, "use_distributed_optimizer", True)


def _clear_for_upcycling(args: Namespace, save: str | None) -> None:
    """Move aside what an earlier attempt has upcycled, since Megatron insists on an empty --save.

    That checkpoint has no optimizer, so a job that has nothing newer can only upcycle again.
    """
    if save and args.moe_use_upcycling and args.rank == 0 and tracked_iteration(save) == 1:
        set_aside(save, 0)


def _hide_empty_save_from_modelopt(args: Namespace) -> None:
    """Unset --load if it points to the --save directory and that has no checkpoint yet.

    ModelOpt rejects a --load directory that contains files but no checkpoint.
    """
    if getattr(args, "export_kd_teacher_load", None) or getattr(args, "modelopt_enabled", False):
        is_own = args.load and args.save and Path(args.load).resolve() == Path(args.save).resolve()
        if is_own and latest_iteration(args.load) is None:
            args.load = None


def _saves_only_progress(args: Namespace) -> bool:
    """Return whether checkpoints omit the weights, as Megatron 0.20 and later do for frozen models.

    A job that dumps logits is an example.
    """
    from megatron.training import checkpointing

    is_frozen = getattr(args, "freeze_all_layers", False)
    return is_frozen and hasattr(checkpointing, "read_frozen_resume_iteration")
