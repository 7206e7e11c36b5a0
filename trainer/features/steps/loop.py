"""Reports the events of Megatron's training loop to a `Listener`, which can save and exit.

Except in a save, this module launches no kernel or collective, and never waits for the GPU.
"""

from __future__ import annotations

import math
import time
import traceback
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from inspect import Parameter
from typing import Any, Final, NamedTuple, NoReturn, Protocol

from torch import Tensor

from everstep.elastic.checkpoint.megatron_tracker import folder_of
from everstep.trainer.base import sigterm
from everstep.trainer.base.errors import Stopped
from everstep.trainer.features.metrics.logging_hooks.tokens import tokens_of
from everstep.trainer.features.snapshots.training_state.external_loaders import warn_of_checkpoint
from everstep.trainer.features.snapshots.training_state.state import TrainingState, counters
from everstep.trainer.features.steps.order import (
    LOAD_BYPASSED,
    SAVE_BYPASSED,
    Bypassed,
    StepOrder,
    why_not_followed,
)
from everstep.trainer.features.steps.schedules import ScheduleLookup
from everstep.trainer.hooks import copies, hooks, library
from everstep.trainer.hooks.imports import MEGATRON_LOOP
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.setup_results import stock_results
from everstep.trainer.hooks.wrapping import Call

CLOCK_SKEW_SECONDS: Final = 60.0
"""How much sooner than this rank another may find that --exit-duration-in-mins is over."""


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

    def step_skipped(self, step: int) -> None:
        """Run in place of all events of a skipped step, before its samples are discarded."""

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

    def saving_non_persistent(self, step: int) -> AbstractContextManager[None]:
        """Return the context for the save of a non-persistent checkpoint."""

    def step_ends(self, step: int, is_last: bool) -> bool:
        """Run at the very end of a step, and return whether Megatron should exit."""

    def loop_exits(self) -> None:
        """Run when the loop has decided to exit early."""

    def saver_ends(self) -> None:
        """Run before Megatron ends the process that writes asynchronous saves."""

    def training_ended(self) -> None:
        """Run when the loop has returned after its last step."""

    def graph_capture_begins(self) -> None:
        """Run before a CUDA graph is captured, which may happen at any time."""

    def do_without_snapshots(self, why: str) -> None:
        """Run when the script's loop has left out a hook, with a clause that says which."""


class TrainingLoop(ABC):
    """The hooks common to Megatron-LM's and Bridge's loops.

    `job_started` is the wall-clock time from which --exit-duration-in-mins counts. `has_exited` is
    true if the loop ended before its last step, in order to be started again. An exit that the
    script has chosen itself does not count.
    """

    def __init__(self, listener: Listener, job_started: float) -> None:
        self._has_begun = self._was_skipped = False
        self.saved: int | None = None
        """The iteration of the script's latest save."""
        self.has_exited = self._has_decided_exit = self._is_told_to_exit = False
        self._listener = listener
        self._job_started = job_started
        self._state: TrainingState
        self._train_arguments: dict[str, Any] = {}
        self._library = library.current()
        self._order = StepOrder(listener.do_without_snapshots)
        hooks.attach(ScheduleLookup())

    @property
    def callbacks(self) -> Any:
        """The script's CallbackManager, or None if the loop has none."""
        return self._train_arguments.get("callback_manager")

    @property
    def training_callback(self) -> str:
        """The name of the first training event for which the script registered a callback.

        It is "" if there is none, as always up to Megatron 0.19, which has no callbacks.
        """
        callbacks = self.callbacks
        events = ("on_train_start", "on_train_step_start", "on_train_step_end")
        return next((event for event in events if callbacks and callbacks.has_callbacks(event)), "")

    @property
    def is_saving(self) -> bool:
        """Whether an asynchronous save is in progress. All ranks get the same answer."""
        return self._library.is_saving()

    @property
    def seconds_left(self) -> float:
        """The time until any rank may find that --exit-duration-in-mins is over."""
        minutes = self._library.training_settings()[-1].exit_duration_in_mins or math.inf
        return 60 * minutes - (time.time() - self._job_started + CLOCK_SKEW_SECONDS)  # noqa: TID251

    @abstractmethod
    def save(self) -> None:
        """Save a checkpoint, as --save-interval does. All ranks must call it."""

    @abstractmethod
    def finish_saving(self) -> None:
        """Wait for asynchronous saves before everstep ends the loop. All ranks must call this."""

    @abstractmethod
    def _is_finished(self) -> bool:
        """Return whether the job's last step is done."""

    @abstractmethod
    def _ensure_logged(self, step: int) -> None:
        """Tell the listener of a step that is about to end, unless it has been logged."""

    def build_iterators(self, call: Call) -> Any:
        if not hasattr(self, "_state"):
            raise Bypassed("has built its model", "setup_model_and_optimizer")
        args = self._library.arguments()
        state = self._state
        is_external = args.dataloader_type == "external"
        state.loaders.track(iterators := call(), is_external=is_external)
        is_from_checkpoint = state.iteration > 0 and not state.is_from_snapshot
        if is_external and is_from_checkpoint and not getattr(args, "dataloader_save", None):
            warn_of_checkpoint(state.iteration)
        return iterators

    def train(self, call: Call) -> Any:
        self._train_arguments = dict(call.arguments)
        # The launcher has asked that too, but the script may have changed the loop since.
        if hooks.is_changed_by_script("train") and (why := why_not_followed()):
            remedy = "launch the job with megatron.protection=restarts"
            self._listener.do_without_snapshots(f"{why}, or {remedy}")
        self._begin_training()
        try:
            result = call()
        except Stopped:
            raise
        except SystemExit as exit:
            if self._is_told_to_exit and not exit.code:
                self._stop()
            if sigterm.handled.is_set() or (is_exit_of_loop(exit) and not self._has_decided_exit):
                self.has_exited = not self._is_finished()
            raise
        if self._was_skipped:
            self._make_up_for_last_save()
        self._listener.training_ended()
        return result

    def _stop(self) -> NoReturn:
        """Leave the loop on everstep's order, now that the checkpoint is safe."""
        self.has_exited = not self._is_finished()
        sigterm.deliver()
        raise Stopped

    def _announce(self, event: Callable[[int], None], step: int) -> None:
        """Tell the listener of a step. It exits if the ranks were started only to save."""
        try:
            event(step)
        except SystemExit:
            self._stop()

    def _make_up_for_last_save(self) -> None:
        """Save if Megatron leaves its final checkpoint to an iteration that it has skipped."""
        args = self._library.arguments()
        if args.save and args.save_interval and self._state.iteration % args.save_interval == 0:
            self.save()

    def skip_step(self, call: Call) -> Any:
        if self._has_begun:
            self._announce(self._listener.step_skipped, self._state.iteration)
        self._state.iteration += 1
        self._was_skipped = True
        return call()

    def _begin_training(self) -> None:
        self._has_begun = True
        self._listener.training_begins()

    def train_step(self, call: Call) -> Any:
        passes: Callable[..., Any] = call.arguments["forward_backward_func"]

        def run_passes(*args: Any, **kwargs: Any) -> Any:
            losses = passes(*args, **kwargs)
            self._order.end_passes()
            self._listener.update_begins()
            return losses

        call.arguments["forward_backward_func"] = run_passes
        self._begin(self._library.iteration(call))
        return call()

    def _begin(self, step: int) -> None:
        if not self._has_begun:
            self._listener.do_without_snapshots(
                "the script's wrapper of Megatron's train runs another loop; assign that loop "
                "itself to train"
            )
            self._begin_training()
        # Without the end of a step, the ranks would never report a checkpoint or obey an order.
        if (unended := self._order.unended_before(step)) is not None:
            self._state.iteration = step
            self._ensure_logged(unended)
            if self._end(unended, exits=False):
                self.finish_saving()
                self._stop()
        self._order.begin(step)
        self._was_skipped = False
        self._announce(self._listener.step_begins, step)

    def evaluate(self, call: Call) -> Any:
        with self._listener.evaluating():
            result = call()
        self._listener.evaluated(result[0] or {})
        return result

    def save_checkpoint(self, call: Call) -> Any:
        is_persistent = not call.arguments.get("non_persistent_ckpt")
        saving = self._listener.saving if is_persistent else self._listener.saving_non_persistent
        with saving(self._library.iteration(call) - 1):
            return call()

    def end_step(self, call: Call) -> bool:
        # If the script has bypassed `train`, this call has what a save needs.
        self._train_arguments = self._train_arguments or dict(call.arguments)
        self._ensure_logged(step := self._state.iteration - 1)
        exits = self._end(step, exits=bool(call()))
        callbacks = self.callbacks
        is_cut_short = self._is_told_to_exit and not sigterm.exits_in_order.is_set()
        if is_cut_short and callbacks and callbacks.has_callbacks("on_train_end"):
            # Megatron's own exit would tell the script that training is over.
            self.finish_saving()
            self._stop()
        return exits

    def _end(self, step: int, *, exits: bool) -> bool:
        if self._order.end(step) and not exits:
            exits = self._is_told_to_exit = self._listener.step_ends(step, self._is_finished())
        if exits:
            self._has_decided_exit = True
            if self._is_told_to_exit or self._do_flags_exit(step + 1):
                self.has_exited = not self._is_finished()
            self._listener.loop_exits()
        return exits

    def _do_flags_exit(self, iteration: int) -> bool:
        """Return whether the flags explain an exit, which a script or fork may also decide on."""
        flags = self._library.training_settings()[-1]
        if flags.exit_interval and iteration % flags.exit_interval == 0:
            return True
        if self.seconds_left < 0:
            return True
        return iteration in (
            getattr(self._library.arguments(), "phase_transition_iterations", None) or ()
        )

    def capture_graph(self, call: Call) -> None:
        self._listener.graph_capture_begins()
        call()


def is_exit_of_loop(exit: SystemExit) -> bool:
    """Return whether Megatron's `train` itself has exited, as at a change of the batch size."""
    *_, (frame, _) = traceback.walk_tb(exit.__traceback__)
    module = str(frame.f_globals.get("__name__"))
    is_loop = module.startswith("megatron.") or copies.is_loops(frame.f_globals)
    is_train = is_loop and frame.f_code.co_name == "train"
    # everstep repeats an exit of Megatron's that a failure has interrupted.
    return is_train or module.startswith("everstep.")


def _is_in_step_of_loop() -> bool:
    """Return whether this code runs below a function of Megatron's that is like `train_step`."""
    return any(
        str(frame.f_globals.get("__name__")).startswith(MEGATRON_LOOP)
        and {"forward_step_func", "data_iterator", "optimizer"} <= {*frame.f_code.co_varnames}
        for frame, _ in traceback.walk_stack(None)
    )


class MegatronLoop(TrainingLoop):
    """The hooks into Megatron-LM's training loop in this process."""

    def __init__(self, listener: Listener, job_started: float) -> None:
        super().__init__(listener, job_started)
        self._consumed = 0
        self._step_flops: float | None = None
        self._calls = Counter[str]()

    def save(self) -> None:
        save = Name.parse("save_checkpoint_and_time").in_use()
        state = self._state
        known = self._train_arguments | {
            "iteration": state.iteration,
            "num_floating_point_operations_so_far": state.flops,
        }
        # A script's wrapper expects the arguments in the form in which Megatron passes them.
        parameters = Name.parse("save_checkpoint_and_time").signature().parameters
        named = {name: known[name] for name in parameters if name in known}
        required = [name for name in named if parameters[name].default is Parameter.empty]
        save(*[named.pop(name) for name in required], **named)

    def finish_saving(self) -> None:
        if not (finalize := Name.parse("maybe_finalize_async_save")).missing():
            # Before 0.12, each save has its own process, which ends with it.
            has_saver = "terminate" in finalize.signature().parameters
            getattr(*finalize.home())(blocking=True, **{"terminate": True} if has_saver else {})

    def set_up(self, call: Call) -> Any:
        built = call()
        self._state = state = TrainingState(*stock_results(built))
        state.iteration = counters().iteration
        state.flops = counters().num_floating_point_operations_so_far
        self._listener.model_built(state)
        return built

    def count_load(self, call: Call) -> Any:
        self._calls["load_checkpoint"] += 1
        return call()

    def count_save(self, call: Call) -> Any:
        self._calls["save_checkpoint"] += 1
        self.saved = call.arguments["iteration"]
        return call()

    def count_timed_save(self, call: Call) -> Any:
        self._calls["save_checkpoint_and_time"] += 1
        return call()

    def expect_load(self, call: Call) -> Any:
        built = call()
        if self._library.first_iteration() and not self._calls["load_checkpoint"]:
            self._listener.do_without_snapshots(LOAD_BYPASSED)
        return built

    def expect_save(self, call: Call) -> Any:
        before = self._calls["save_checkpoint"]
        result = call()
        if self._calls["save_checkpoint"] == before and self._has_checkpoint():
            self._listener.do_without_snapshots(SAVE_BYPASSED)
        return result

    def expect_timed_save(self, call: Call) -> Any:
        args = self._library.arguments()
        is_due = args.save_interval and self._state.iteration % args.save_interval == 0
        before = self._calls["save_checkpoint_and_time"]
        exits = call()
        if is_due and self._calls["save_checkpoint_and_time"] == before and self._has_checkpoint():
            # The controller knows nothing of this checkpoint, and might save over it.
            self._library.wait_for_saves()
            raise Bypassed("has saved a checkpoint", "save_checkpoint_and_time")
        return exits

    def _has_checkpoint(self) -> bool:
        """Return whether this iteration has been saved. A fork may leave out a save."""
        save = self._library.arguments().save
        return bool(save) and folder_of(save, self._state.iteration).is_dir()

    def advance_schedule(self, call: Call) -> Any:
        """Notice a loop that passes no other hook at all, by its first update."""
        self._order.has_updated = self._has_begun
        if not self._order.has_stepped and _is_in_step_of_loop():
            raise Bypassed("has taken a step", "train_step")
        return call()

    def keep_time_limit(self, call: Call) -> Any:
        # A restart does not reset the job's time limit.
        for loop in copies.modules_with("_TRAIN_START_TIME"):
            loop._TRAIN_START_TIME = min(loop._TRAIN_START_TIME, self._job_started)
        return call()

    def _begin(self, step: int) -> None:
        super()._begin(step)
        self._consumed = counters().consumed_train_samples

    def count_flops(self, call: Call) -> Any:
        """Record the FLOP count that Megatron computes for a step before it logs the step."""
        self._step_flops = float(flops := call())
        return flops

    def log(self, call: Call) -> Any:
        given = call.arguments
        args = self._library.arguments()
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
        if self._order.log(step := given["iteration"] - 1):
            self._listener.step_logged(step, logged)
        return call()

    def _ensure_logged(self, step: int) -> None:
        if self._order.lacks_log(step):
            args = self._library.arguments()
            samples = range(self._consumed, counters().consumed_train_samples)
            tokens = tokens_of(len(samples), None, args, self._state.model)
            interval = args.tensorboard_log_interval
            logged = Logged({}, None, False, None, None, samples, tokens, interval)
            self._listener.step_logged(step, logged)

    def count_step(self, call: Call) -> Any:
        state = self._state
        state.iteration = call.arguments["iteration"]
        state.flops = call.arguments["num_floating_point_operations_so_far"]
        return call()

    def finalize_saves(self, call: Call) -> Any:
        if call.arguments.get("terminate"):
            self._listener.saver_ends()
        return call()

    def _is_finished(self) -> bool:
        length = self._library.training_settings()[-1]
        if length.train_samples and counters().consumed_train_samples >= length.train_samples:
            return True
        return bool(length.train_iters and self._state.iteration >= length.train_iters)
