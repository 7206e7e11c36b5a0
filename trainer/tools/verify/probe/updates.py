"""Records a rank's optimizer updates, which every training loop has, and follows the schedule.

The state is read just before an update, because only then has an overlapped all-gather brought all
weights up to date.
"""

from __future__ import annotations

import gc
import math
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from everstep.trainer.hooks.wrapping import Call, around
from everstep.trainer.tools.verify import records
from everstep.trainer.tools.verify.orders import Orders
from everstep.trainer.tools.verify.probe.digests import Inventory, fingerprint, parameters_of
from everstep.trainer.tools.verify.probe.outputs import Outputs


class Updates:
    """The hooks around this process's updates. `iteration` reads Megatron's counter, if any."""

    def __init__(
        self, orders: Orders, outputs: Outputs, iteration: Callable[[], int | None]
    ) -> None:
        self._orders = orders
        self._outputs = outputs
        self._iteration = iteration
        self._inventory = Inventory()
        around(torch.optim.Optimizer, "__init__", self._build)
        register_optimizer_step_pre_hook(self._torch_update_begins)
        register_optimizer_step_post_hook(self._torch_update_ends)
        self.begin_run(is_warm_up=False)

    def begin_run(self, *, is_warm_up: bool) -> None:
        """Forget the script's previous run in this process. A warm-up leaves no records."""
        self._is_warm_up = is_warm_up
        self._inventory.clear()
        self._optimizer: int | None = None
        """The `id` of the first optimizer that was called, whose updates count as the steps. A
        reference would keep the model alive through a recovery in place."""
        self._update: records.Update | None = None
        self._built_at = 0.0
        self._step = -1
        self._first = 0
        self._rank = 0
        self._world_size = 1
        self._peak_bytes = 0
        self._has_megatron_optimizer = False

    def build_megatron_optimizer(self, call: Call) -> None:
        """Count the updates of Megatron's optimizer, which calls torch's except on an overflow."""
        self._has_megatron_optimizer = True
        call()

    def megatron_update(self, call: Call) -> Any:
        """Record a call of a Megatron optimizer's `step`."""
        return self._record_update(next(iter(call.arguments.values())), call)

    def graphed_update(self, call: Call) -> Any:
        """Record a call of the CUDA graph of `step`, in whose replays no Python runs."""
        return self._record_update(call.arguments["self"].optimizer_step_func.__self__, call)

    def _record_update(self, optimizer: Any, call: Call) -> Any:
        if not self._begin(optimizer):
            return call()
        is_applied, grad_norm, *_ = result = call()
        self._record_metric("gradient norm", grad_norm)
        self._end(is_skipped=not is_applied)
        return result

    def log(self, call: Call) -> Any:
        """Record the loss that Megatron logs."""
        if self._optimizer is not None and self._rank == self._world_size - 1:
            self._record_metric(
                "loss", next(iter(call.arguments.get("loss_dict", {}).values()), None)
            )
        return call()

    def _build(self, call: Call) -> None:
        self._outputs.check_training()
        self._built_at = self._built_at or records.now()
        call()
        self._inventory.add_optimizer(call.arguments["self"])

    def _torch_update_begins(self, optimizer: Any, *_: object) -> None:
        # To load a checkpoint, torch first creates the state by an update with zero gradients.
        gradients = (it.grad is not None and it.grad.any() for it in parameters_of(optimizer))
        if not self._has_megatron_optimizer and (self._optimizer is not None or any(gradients)):
            self._begin(optimizer)

    def _torch_update_ends(self, optimizer: Any, *_: object) -> None:
        if id(optimizer) == self._optimizer and self._update is not None:
            self._end(is_skipped=False)

    def _begin(self, optimizer: Any) -> bool:
        """Do what is due before an update, and return whether this update counts as a step."""
        if self._is_warm_up or self._update or self._optimizer not in (None, id(optimizer)):
            return False
        at = records.now()
        iteration = self._iteration()
        schedule = self._orders.schedule
        self._outputs.check_training()
        weights = fingerprint(optimizer) if iteration is None else ""
        if self._optimizer is None:
            self._optimizer = id(optimizer)
            self._start(iteration, weights)
        else:
            self._step = max(self._step + 1, (iteration or 0) - self._first)
        step = self._step
        is_whole = self._world_size == self._orders.world_size
        self._peak_bytes = max(self._peak_bytes, torch.cuda.max_memory_allocated())
        self._update = records.Update(step, at, self._peak_bytes, fingerprint=weights)
        if step == schedule.last or (is_whole and step in (schedule.saved, schedule.recovered)):
            # A model that the script has discarded must not count.
            gc.collect()
            digests = self._inventory.digests(optimizer)
            self._record(records.State(step, *digests, seconds=records.now() - at))
            if self._peak_bytes:
                # Some optimizers copy their state for `state_dict`.
                torch.cuda.reset_peak_memory_stats()
        is_victim = self._orders.kills and self._rank == self._orders.world_size - 1
        if is_victim and step == schedule.killed and not any(p.killed_at for p in self._earlier()):
            self._record(records.Killed(records.now()))
            os.kill(os.getpid(), signal.SIGKILL)
        return True

    def _start(self, iteration: int | None, weights: str) -> None:
        orders = self._orders
        self._rank = int(os.environ.get("RANK", 0))
        self._world_size = int(os.environ.get("WORLD_SIZE", 1))
        earlier = self._earlier()
        if iteration is not None:
            self._first = iteration if orders.first is None else orders.first
            self._step = iteration - self._first
        else:
            self._step = self._step_with(weights, earlier) if earlier else 0
        if self._step and not earlier:
            self._outputs.give_up(
                f"This job began after iteration {iteration}, and the first one after iteration "
                f"{self._first}. If another job is saving to --load, add --ckpt-step."
            )
        settings = [getattr(it, "model", it) for it in self._outputs.settings]
        rates = ("hidden_dropout", "attention_dropout", "moe_input_jitter_eps")
        core = sys.modules.get("megatron.core")
        started = records.Started(
            self._world_size,
            self._built_at,
            self._first,
            megatron=os.path.realpath(core.__path__[0]) if core else "",
            has_dropout=any(getattr(it, rate, 0) for it in settings for rate in rates),
            is_float32=self._inventory.is_float32,
        )
        self._record(started)

    def _step_with(self, weights: str, earlier: list[records.Process]) -> int:
        """Return the step at which a restarted script has resumed, judging by its weights."""
        for update in (update for process in earlier for update in process.updates.values()):
            if update.fingerprint == weights:
                return update.step
        self._outputs.give_up(
            "After the kill, the script resumed with weights that it never had. It must save a "
            f"checkpoint within {self._orders.schedule.saved} steps, and load it when it starts."
        )

    def _end(self, *, is_skipped: bool) -> None:
        assert self._update is not None
        self._record(replace(self._update, is_skipped=is_skipped))
        self._update = None
        if self._step >= self._orders.schedule.last:
            # Flags that end a job would change its schedule, or make it save and evaluate.
            if dist.is_initialized():
                dist.barrier()
            if self._rank == 0:
                self._orders.end()
            threading.Event().wait()

    def _record_metric(self, name: str, value: Any) -> None:
        if isinstance(value, float) or (isinstance(value, torch.Tensor) and value.numel() == 1):
            # JSON has no NaN.
            number = float(value) if math.isfinite(value) else sys.float_info.max
            self._record(records.Metric(self._step, name, number))

    def _record(self, record: records.Record) -> None:
        records.append(self._orders.folder, self._rank, record)

    def _earlier(self) -> list[records.Process]:
        return records.read(self._orders.folder, [self._rank])
