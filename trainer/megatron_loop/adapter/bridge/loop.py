"""Reports the events of Megatron Bridge's loop to a `Listener`, which can save and exit."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from everstep.trainer.megatron_loop.adapter.bridge.library import bridge, edit_config
from everstep.trainer.megatron_loop.adapter.snapshots.optimizer_state import IS_RELOADED
from everstep.trainer.megatron_loop.adapter.snapshots.state import TrainingState
from everstep.trainer.megatron_loop.adapter.steps.loop import (
    Listener,
    Logged,
    TrainingLoop,
)
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around

PRIVATE = (
    "megatron.bridge.training.setup:_load_checkpoint_from_path",
    "megatron.bridge.training.setup:_should_load_checkpoint",
    "megatron.bridge.training.setup:_update_model_config_funcs",
    "megatron.bridge.training.setup:create_checkpoint_manager",
    "megatron.bridge.training.setup:maybe_load_dataloader_state",
    "megatron.bridge.training.setup:setup_optimizer",
)
SAMPLED_ELEMENTS = 256
"""The number of elements of each parameter that go into the checksum of a base model."""


class BaseModelChanged(RuntimeError):
    """Raised when a snapshot's adapters were trained on other frozen weights than Bridge loaded."""


class BridgeState(TrainingState):
    """The training state on Bridge's loop. Of a frozen base model, it stores only a checksum."""

    def __init__(self, model: list[Any], optimizer: Any, scheduler: Any) -> None:
        super().__init__(model, optimizer, scheduler)
        base = (p for chunk in model for p in chunk.parameters() if not p.requires_grad)
        plain = [p.data for p in base if hasattr(p, IS_RELOADED)]
        samples = [p.flatten()[:SAMPLED_ELEMENTS] for p in plain if type(p) is Tensor]
        joined = torch.cat([p.float().cpu() for p in samples] or [torch.zeros(0)])
        self._base = zlib.crc32(joined.numpy().tobytes())

    def values(self) -> dict[str, Any]:
        return super().values() | {"base": self._base}

    def load(self, values: dict[str, Any], tensors: dict[str, Tensor]) -> None:
        if values["base"] != self._base:
            raise BaseModelChanged(
                f"checkpoint.pretrained_checkpoint {bridge().arguments().pretrained_checkpoint} "
                "has different weights from those on which the adapters were trained. Give the "
                "directory of the iteration that the run started from."
            )
        super().load(values, tensors)


class BridgeLoop(TrainingLoop):
    """The hooks into Megatron Bridge's training loop in this process."""

    def __init__(self, listener: Listener, job_started: float) -> None:
        from megatron.bridge.training import setup

        super().__init__(listener, job_started)
        self._bridge = bridge()
        self._manager: Any = None
        self._scheduler: Any = None
        self._uncounted: tuple[int, Logged, float] | None = None
        """The step that Bridge has just run, its logged values, and the FLOPs of earlier steps."""
        around(setup, "create_checkpoint_manager", self._create_manager)
        around(setup, "_load_checkpoint_from_path", _load_base_model)
        around(setup, "setup_optimizer", self._set_up_optimizer)
        # This is Bridge's first call after it has loaded a checkpoint, or would have.
        around(setup, "_update_model_config_funcs", self._model_built)
        self._bridge.around("checkpoint_and_decide_exit", self._end_step)

    def around_loads(self, wrapper: Callable[[Call], Any]) -> None:
        """Wrap the calls in which Bridge looks for a checkpoint and loads it."""
        from megatron.bridge.training import setup

        def should_load(call: Call) -> Any:
            around(self._manager, "load", wrapper)
            return wrapper(call)

        around(setup, "_should_load_checkpoint", should_load)
        around(setup, "_load_checkpoint_from_path", wrapper)
        around(setup, "maybe_load_dataloader_state", wrapper)

    def load_nothing(self) -> None:
        """Make Bridge load nothing except a PEFT base model, because a snapshot has the state."""
        from megatron.bridge.training import setup

        around(setup, "_should_load_checkpoint", lambda _: False)
        around(setup, "maybe_load_dataloader_state", lambda _: None)

    def load_checkpoint(self, iteration: int) -> None:
        """Make Bridge load the full state of `iteration` from checkpoint.save."""
        from megatron.bridge.training import setup

        def edit(config: Any) -> None:
            checkpoint = config.checkpoint
            checkpoint.load, checkpoint.ckpt_step = checkpoint.save, iteration
            checkpoint.finetune = checkpoint.load_main_params_from_ckpt = False
            checkpoint.load_optim = checkpoint.load_rng = True

        edit_config(edit)
        # Bridge would start from scratch if it did not see its tracker files.
        around(setup, "_should_load_checkpoint", lambda _: True)

    def load_as_at_job_start(self, iteration: int) -> None:
        """Make Bridge load the checkpoint of `iteration`, from which the job first started.

        If checkpoint.load and checkpoint.save are the same directory, Bridge would otherwise load a
        newer checkpoint that the job has saved since.
        """

        def edit(config: Any) -> None:
            checkpoint = config.checkpoint
            if checkpoint.ckpt_step or (checkpoint.finetune and config.peft is None):
                return
            if Path(checkpoint.load, f"iter_{iteration:07}").is_dir():
                checkpoint.ckpt_step = iteration
            elif iteration == 0 and latest_iteration(checkpoint.load):
                checkpoint.load = None

        edit_config(edit)

    def save(self) -> None:
        """Save a checkpoint, as save_interval does. All ranks must call this."""
        from megatron.bridge.training import train

        given = self._train_arguments
        train.save_checkpoint_and_time(
            self._bridge.state,
            given["model"],
            given["optimizer"],
            given["scheduler"],
            self._state.flops,
            self._manager,
            train_data_iterator=given["train_data_iterator"],
            pg_collection=given["pg_collection"],
            callback_manager=given.get("callback_manager"),
        )

    def finish_saving(self) -> None:
        """Wait for asynchronous saves before everstep ends the loop. All ranks must call this."""
        self._manager.finalize_async_saves(state=self._bridge.state, blocking=True, terminate=True)

    def _create_manager(self, call: Call) -> Any:
        self._manager = call()
        return self._manager

    def _set_up_optimizer(self, call: Call) -> Any:
        _, self._scheduler = built = call()
        return built

    def _model_built(self, call: Call) -> None:
        given = call.arguments
        self._state = BridgeState(given["model"], given["optimizer"], self._scheduler)
        self._count()
        self._listener.model_built(self._state)
        call()

    def _train(self, call: Call) -> Any:
        # A restart does not reset the job's time limit.
        state = self._bridge.state
        state.start_time = min(state.start_time, self._job_started)
        return super()._train(call)

    def _train_step(self, call: Call) -> Any:
        losses, is_skipped, _, should_exit, _, grad_norm, *_ = result = super()._train_step(call)
        # Bridge's own logging may be switched off, so the metrics are taken here.
        if not should_exit:
            logged = self._logged(call.arguments["optimizer"], losses, grad_norm, bool(is_skipped))
            before = self._bridge.counters().floating_point_operations_so_far
            self._uncounted = self._bridge.iteration(call), logged, before
        return result

    def _log_step(self) -> None:
        """Log the last step. Later hooks call this, as Bridge counts FLOPs after `train_step`."""
        if self._uncounted is not None:
            (step, logged, before), self._uncounted = self._uncounted, None
            flops = self._bridge.counters().floating_point_operations_so_far - before
            self._listener.step_logged(step, logged._replace(flops=float(flops) or None))

    def _evaluate(self, call: Call) -> Any:
        self._log_step()
        return super()._evaluate(call)

    def _save(self, call: Call) -> Any:
        self._log_step()
        return super()._save(call)

    def _logged(self, optimizer: Any, losses: Any, grad_norm: Any, is_skipped: bool) -> Logged:
        from megatron.core.num_microbatches_calculator import get_current_running_global_batch_size

        model, first = self._bridge.state.cfg.model, self._bridge.counters().consumed_train_samples
        samples = range(first, first + get_current_running_global_batch_size())
        rates = [
            group["lr"] for group in optimizer.param_groups if not group.get("is_decoupled_lr")
        ]
        return Logged(
            dict(losses),
            grad_norm,
            is_skipped,
            rates[-1] if rates else None,
            float(self._state.loss_scale) if model.fp16 else None,
            samples,
            len(samples) * model.seq_length,
            self._bridge.state.cfg.logger.tensorboard_log_interval,
        )

    def _end_step(self, call: Call) -> bool:
        self._log_step()
        self._count()
        step = self._state.iteration - 1
        return bool(call()) or self._listener.step_ends(step, self._is_finished())

    def _count(self) -> None:
        counters = self._bridge.counters()
        self._state.iteration = counters.step
        self._state.flops = counters.floating_point_operations_so_far

    def _is_finished(self) -> bool:
        return bool(self._bridge.counters().step >= self._bridge.state.cfg.train.train_iters)


def _load_base_model(call: Call) -> Any:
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
