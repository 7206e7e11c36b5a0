"""Reports the events of Megatron Bridge's loop to a `Listener`, which can save and exit."""

from __future__ import annotations

import zlib
from typing import Any

import torch
from torch import Tensor

from everstep.trainer.features.snapshots.training_state.optimizer_state import IS_RELOADED
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.features.steps.loop import Listener, Logged, TrainingLoop
from everstep.trainer.hooks.bridge.library import bridge
from everstep.trainer.hooks.wrapping import Call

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

        super().__init__(listener, job_started)
        self._bridge = bridge()
        self._manager: Any = None
        self._scheduler: Any = None
        self._uncounted: tuple[int, Logged, float] | None = None
        """The step that Bridge has just run, its logged values, and the FLOPs of earlier steps."""

    def save(self) -> None:
        from megatron.bridge.training import train

        given = self._train_arguments
        model, scheduler, named = self._save_arguments()
        train.save_checkpoint_and_time(
            self._bridge.state,
            model,
            given["optimizer"],
            scheduler,
            self._state.flops,
            self._manager,
            train_data_iterator=given["train_data_iterator"],
            **named,
        )

    def _save_arguments(self) -> tuple[list[Any], Any, dict[str, Any]]:
        """Return the model, the scheduler and the further keywords with which this loop saves."""
        given = self._train_arguments
        named = {name: given.get(name) for name in ("pg_collection", "callback_manager")}
        return given["model"], given["scheduler"], named

    def finish_saving(self) -> None:
        self._manager.finalize_async_saves(state=self._bridge.state, blocking=True, terminate=True)

    def create_manager(self, call: Call) -> Any:
        self._manager = call()
        return self._manager

    def set_up_optimizer(self, call: Call) -> Any:
        _, self._scheduler = built = call()
        return built

    def model_built(self, call: Call) -> None:
        self._announce_model(call.arguments["model"], call.arguments["optimizer"])
        call()

    def _announce_model(self, model: list[Any], optimizer: Any) -> None:
        self._state = BridgeState(model, optimizer, self._scheduler)
        self._count()
        self._listener.model_built(self._state)

    def keep_time_limit(self, call: Call) -> Any:
        # A restart does not reset the job's time limit.
        state = self._bridge.state
        state.start_time = min(state.start_time, self._job_started)
        return call()

    def keep_metrics(self, call: Call) -> Any:
        result = call()
        # Bridge's own logging may be switched off, so the metrics are taken here.
        if metrics := self._metrics_in(result):
            logged = self._logged(call.arguments["optimizer"], *metrics)
            before = self._bridge.counters().floating_point_operations_so_far
            self._uncounted = self._bridge.iteration(call), logged, before
        return result

    def _metrics_in(self, result: Any) -> tuple[Any, Any, bool] | None:
        """Return a complete step's losses, its gradient norm, and whether it made no update."""
        losses, is_skipped, _, should_exit, _, grad_norm, *_ = result
        return None if should_exit else (losses, grad_norm, bool(is_skipped))

    def _log_step(self) -> None:
        """Log the last step. Later hooks call this, as Bridge counts FLOPs after `train_step`."""
        if self._uncounted is not None:
            step, logged, before = self._uncounted
            self._uncounted = None
            counters = self._bridge.counters()
            length = self._bridge.seq_length()
            # The step may have deferred some of its batch, or caught up.
            if samples := range(logged.samples.start, counters.consumed_train_samples):
                logged = logged._replace(samples=samples, tokens=len(samples) * length)
            flops = counters.floating_point_operations_so_far - before
            self._listener.step_logged(step, logged._replace(flops=float(flops) or None))

    def log_step_first(self, call: Call) -> Any:
        self._log_step()
        return call()

    def _logged(self, optimizer: Any, losses: Any, grad_norm: Any, is_skipped: bool) -> Logged:
        from megatron.core.num_microbatches_calculator import get_current_running_global_batch_size

        model = self._bridge.state.cfg.model
        first = self._bridge.counters().consumed_train_samples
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
            len(samples) * self._bridge.seq_length(),
            self._bridge.state.cfg.logger.tensorboard_log_interval,
        )

    def count_step(self, call: Call) -> Any:
        self._count()
        return call()

    def _ensure_logged(self, step: int) -> None:
        self._log_step()

    def _count(self) -> None:
        counters = self._bridge.counters()
        self._state.iteration = counters.step
        self._state.flops = counters.floating_point_operations_so_far

    def _is_finished(self) -> bool:
        return bool(self._bridge.counters().step >= self._bridge.state.cfg.train.train_iters)
