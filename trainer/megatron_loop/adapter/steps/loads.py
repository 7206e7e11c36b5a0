"""Makes Megatron-LM load the checkpoint that a plan names, or none, whatever its flags say."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.adapter.wrapping import Call


class MegatronLoads:
    """The hooks around Megatron-LM's loads, each of which runs in the context `guard`.

    The script's flags decide what is loaded, unless one of the `load_` methods is called.
    """

    def __init__(self, guard: Callable[[], AbstractContextManager[None]]) -> None:
        self._guard = guard
        self._edit: Callable[[Namespace], None] = lambda _: None
        self._load: Callable[[Call], Any] = lambda call: call()

    def validate(self, call: Call) -> Any:
        self._edit(args := call.arguments["args"])
        _hide_empty_save_from_modelopt(args)
        return call()

    def load(self, call: Call) -> Any:
        with self._guard():
            return self._load(call)

    def load_nothing(self) -> None:
        """Make Megatron load no checkpoint, because the state comes from a snapshot."""

        def edit(args: Namespace) -> None:
            args.moe_use_upcycling = False
            if args.rank == 0 and getattr(args, "fim_data", None):
                print(
                    "WARNING: With --fim-data, a snapshot lacks the data set's random state, as a "
                    "checkpoint does. Different spans are filled after this recovery.",
                    flush=True,
                )

        self._edit, self._load = edit, lambda _: (0, 0)

    def load_checkpoint(self, iteration: int) -> None:
        """Make Megatron load the full state of `iteration` from --save, whatever the flags say."""

        def edit(args: Namespace) -> None:
            if _saves_only_progress(args):
                args.override_ckpt_iteration = iteration
                return
            args.load, args.ckpt_step = args.save, iteration
            args.finetune = args.moe_use_upcycling = False
            args.no_load_optim = args.no_load_rng = None
            args.pretrained_checkpoint = args.override_ckpt_iteration = None

        def load(call: Call) -> Any:
            with self._without_non_persistent_checkpoints():
                return call()

        self._edit_own_loads(edit, load)

    def load_as_at_job_start(self, iteration: int) -> None:
        """Make Megatron load the checkpoint of `iteration`, from which the job first started.

        If --load and --save are the same directory, Megatron would otherwise load a newer
        checkpoint that the job has saved since.
        """

        def edit(args: Namespace) -> None:
            from megatron.training.checkpointing import get_checkpoint_name

            override = getattr(args, "override_ckpt_iteration", None)
            if args.finetune or args.ckpt_step or override is not None:
                return
            if Path(get_checkpoint_name(args.load, iteration, return_base_dir=True)).is_dir():
                args.ckpt_step = iteration
            elif iteration == 0 and latest_iteration(args.load):
                args.load = None

        self._edit_own_loads(edit, lambda call: call())

    def _edit_own_loads(
        self, edit: Callable[[Namespace], None], load: Callable[[Call], Any]
    ) -> None:
        """Change how Megatron loads the job's own checkpoint, without affecting its other loads.

        `edit` changes the flags, and `load` wraps `load_checkpoint`. Megatron later uses some of
        the same flags to load a distillation teacher or the reference model of RL. Those loads must
        see the flags as the user gave them.
        """
        given: dict[str, Any] = {}
        edited: dict[str, Any] = {}

        def note_and_edit(args: Namespace) -> None:
            given.update(ckpt_step=args.ckpt_step, pretrained_checkpoint=args.pretrained_checkpoint)
            edit(args)
            edited.update({name: getattr(args, name) for name in given})

        def load_own(call: Call) -> Any:
            args = library.current().arguments()
            if getattr(args, "perform_rl_step", False) and args.load is None:
                return call()
            vars(args).update(edited)
            loaded = load(call)
            vars(args).update(given)
            return loaded

        self._edit, self._load = note_and_edit, load_own

    @staticmethod
    def _without_non_persistent_checkpoints() -> AbstractContextManager[Any]:
        """Hide non-persistent checkpoints, which Megatron would prefer if they were newer."""
        from megatron.training import checkpointing

        return patch.object(checkpointing, "_get_non_persistent_iteration", lambda *_, **__: -1)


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
