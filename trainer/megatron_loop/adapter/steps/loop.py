"""Reports the events of Megatron's training loop to a `Listener`, which can save and exit.

Except in a save, this module launches no kernel or collective, and never waits for the GPU.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from argparse import Namespace
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from unittest.mock import patch

from torch import Tensor

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.adapter.snapshots.external_loaders import warn_of_checkpoint
from everstep.trainer.megatron_loop.adapter.snapshots.state import TrainingState, counters
from everstep.trainer.megatron_loop.adapter.steps.tokens import tokens_of
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around, edit_arguments

PRIVATE = (
    "megatron.training.training:_TRAIN_START_TIME",
    "megatron.training.training:build_train_valid_test_data_iterators",
    "megatron.training.training:checkpoint_and_decide_exit",
    "megatron.training.training:evaluate",
    "megatron.training.training:load_checkpoint",
    "megatron.training.training:maybe_finalize_async_save",
    "megatron.training.training:num_floating_point_operations",
    "megatron.training.training:save_checkpoint_and_time",
    "megatron.training.training:setup_model_and_optimizer",
    "megatron.training.training:train",
    "megatron.training.training:train_step",
    "megatron.training.training:training_log",
    "megatron.training.checkpointing:_get_non_persistent_iteration",
    "megatron.training.async_utils:maybe_finalize_async_save",
)


class CheckpointUnusable(RuntimeError):
    """Raised when the checkpoint that the controller chose to resume from is proven damaged."""


class Logged(NamedTuple):
    """The values that Megatron logs for a step."""

    losses: dict[str, Tensor]
    """The step's losses. Only the last pipeline stage has them."""
    grad_norm: float | Tensor | None
    is_skipped: bool
    learning_rate: float | None
    loss_scale: float | None
    samples: range
    tokens: int
    tensorboard_interval: int
    """The number of iterations between Megatron's writes to TensorBoard."""
    flops: float | None = None
    """The step's FLOPs, by Megatron's own count."""


class Listener(Protocol):
    """The receiver of the loop's events, which occur in this order. Steps count from 0."""

    def model_built(self, state: TrainingState) -> None:
        """Run after the model and optimizer are built, and any checkpoint is loaded."""

    def training_begins(self) -> None:
        """Run after the data loaders are built, before the first step."""

    def step_begins(self, step: int) -> None:
        """Run before the first forward pass of a step."""

    def update_begins(self) -> None:
        """Run after the forward and backward passes are launched, before the optimizer step.

        This method is called again if Megatron reruns the step.
        """

    def step_logged(self, step: int, logged: Logged) -> None:
        """Run after a training step, before any evaluation or checkpoint save that follows it."""

    def evaluating(self) -> AbstractContextManager[None]:
        """Return a context that is entered for an evaluation."""

    def evaluated(self, losses: dict[str, Tensor]) -> None:
        """Receive the losses of an evaluation."""

    def saving(self, step: int) -> AbstractContextManager[None]:
        """Return the context for a checkpoint save, or for the start of an asynchronous one."""

    def step_ends(self, step: int, is_last: bool) -> bool:
        """Run at the very end of a step, and return whether Megatron should exit."""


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


class TrainingLoop(ABC):
    """The hooks common to Megatron-LM's and Bridge's loops. Create it before the script runs.

    `job_started` is the wall-clock time from which --exit-duration-in-mins counts. `has_exited` is
    true if the loop ended before its last step.
    """

    def __init__(self, listener: Listener, job_started: float) -> None:
        self.has_exited = False
        self._listener, self._job_started = listener, job_started
        self._state: TrainingState
        self._train_arguments: dict[str, Any] = {}
        self._library = loop = library.current()
        loop.around("build_train_valid_test_data_iterators", self._build_iterators)
        loop.around("train", self._train)
        loop.around("train_step", self._train_step)
        loop.around("evaluate", self._evaluate)
        loop.around("save_checkpoint_and_time", self._save)

    @property
    def training_callback(self) -> str:
        """The name of the first training event for which the script registered a callback.

        It is "" if there is none, as always with Megatron 0.19, which has no callbacks.
        """
        callbacks = self._train_arguments.get("callback_manager")
        events = ("on_train_start", "on_train_step_start", "on_train_step_end")
        return next((event for event in events if callbacks and callbacks.has_callbacks(event)), "")

    @property
    def is_saving(self) -> bool:
        """Whether an asynchronous save is in progress. All ranks get the same answer."""
        return self._library.is_saving()

    @abstractmethod
    def _is_finished(self) -> bool:
        """Return whether the job's last step is done."""

    def _build_iterators(self, call: Call) -> Any:
        args, state = self._library.arguments(), self._state
        is_external = args.dataloader_type == "external"
        state.loaders.track(iterators := call(), is_external=is_external)
        is_from_checkpoint = state.iteration > 0 and not state.is_from_snapshot
        if is_external and is_from_checkpoint and not getattr(args, "dataloader_save", None):
            warn_of_checkpoint(state.iteration)
        return iterators

    def _train(self, call: Call) -> Any:
        self._train_arguments = dict(call.arguments)
        self._listener.training_begins()
        try:
            return call()
        except SystemExit:
            self.has_exited = not self._is_finished()
            raise

    def _train_step(self, call: Call) -> Any:
        passes: Callable[..., Any] = call.arguments["forward_backward_func"]

        def run_passes(*given: Any, **named: Any) -> Any:
            losses = passes(*given, **named)
            self._listener.update_begins()
            return losses

        call.arguments["forward_backward_func"] = run_passes
        self._listener.step_begins(self._library.iteration(call))
        return call()

    def _evaluate(self, call: Call) -> Any:
        with self._listener.evaluating():
            result = call()
        self._listener.evaluated(result[0] or {})
        return result

    def _save(self, call: Call) -> Any:
        if call.arguments.get("non_persistent_ckpt"):
            return call()
        with self._listener.saving(self._library.iteration(call) - 1):
            return call()


class MegatronLoop(TrainingLoop):
    """The hooks into Megatron-LM's training loop in this process."""

    def __init__(self, listener: Listener, job_started: float) -> None:
        from megatron.training import training

        super().__init__(listener, job_started)
        self._training, self._consumed = training, 0
        self._step_flops: float | None = None
        edit_arguments(_hide_empty_save_from_modelopt)
        around(training, "num_floating_point_operations", self._count_flops)
        around(training, "setup_model_and_optimizer", self._set_up)
        around(training, "training_log", self._log)
        around(training, "checkpoint_and_decide_exit", self._end_step)

    def around_loads(self, wrapper: Callable[[Call], Any]) -> None:
        """Wrap the calls in which Megatron looks for a checkpoint and loads it."""
        around(self._training, "load_checkpoint", wrapper)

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

        edit_arguments(edit)
        around(self._training, "load_checkpoint", lambda _: (0, 0))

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

            if args.finetune or args.ckpt_step or args.override_ckpt_iteration is not None:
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
            args = self._training.get_args()
            if getattr(args, "perform_rl_step", False) and args.load is None:
                return call()
            vars(args).update(edited)
            loaded = load(call)
            vars(args).update(given)
            return loaded

        edit_arguments(note_and_edit)
        around(self._training, "load_checkpoint", load_own)

    @staticmethod
    def _without_non_persistent_checkpoints() -> AbstractContextManager[Any]:
        """Hide non-persistent checkpoints, which Megatron would prefer if they were newer."""
        from megatron.training import checkpointing

        return patch.object(checkpointing, "_get_non_persistent_iteration", lambda *_, **__: -1)

    def save(self) -> None:
        """Save a checkpoint, as --save-interval does. All ranks must call it."""
        save, state = self._training.save_checkpoint_and_time, self._state
        known = self._train_arguments | {
            "iteration": state.iteration,
            "num_floating_point_operations_so_far": state.flops,
        }
        save(**{name: known[name] for name in inspect.signature(save).parameters if name in known})

    def finish_saving(self) -> None:
        """Wait for asynchronous saves before everstep ends the loop. All ranks must call this."""
        from megatron.training.async_utils import maybe_finalize_async_save

        maybe_finalize_async_save(blocking=True, terminate=True)

    def _set_up(self, call: Call) -> Any:
        built = call()
        self._state = state = TrainingState(*built)
        state.iteration = counters().iteration
        state.flops = counters().num_floating_point_operations_so_far
        self._listener.model_built(state)
        return built

    def _train(self, call: Call) -> Any:
        # A restart does not reset the job's time limit.
        started = min(self._training._TRAIN_START_TIME, self._job_started)
        self._training._TRAIN_START_TIME = started
        return super()._train(call)

    def _train_step(self, call: Call) -> Any:
        self._consumed = counters().consumed_train_samples
        return super()._train_step(call)

    def _count_flops(self, call: Call) -> Any:
        """Record the FLOP count that Megatron computes for a step before it logs the step."""
        self._step_flops = float(flops := call())
        return flops

    def _log(self, call: Call) -> Any:
        from megatron.training import get_args

        given, args = call.arguments, get_args()
        samples = range(self._consumed, counters().consumed_train_samples)
        logged = Logged(
            dict(given["loss_dict"]),
            given["grad_norm"],
            bool(given["skipped_iter"]),
            given["learning_rate"],
            given["loss_scale"] if args.fp16 else None,
            samples,
            tokens_of(
                len(samples), given.get("total_real_tokens_in_batch"), args, self._state.model
            ),
            args.tensorboard_log_interval,
            self._step_flops,
        )
        self._listener.step_logged(given["iteration"] - 1, logged)
        return call()

    def _end_step(self, call: Call) -> bool:
        state = self._state
        state.iteration = call.arguments["iteration"]
        state.flops = call.arguments["num_floating_point_operations_so_far"]
        return bool(call()) or self._listener.step_ends(state.iteration - 1, self._is_finished())

    def _is_finished(self) -> bool:
        from megatron.training import get_args

        run = getattr(self._training, "get_run_config", None)
        length = run().train if run else get_args()
        if length.train_samples and counters().consumed_train_samples >= length.train_samples:
            return True
        return bool(length.train_iters and self._state.iteration >= length.train_iters)
