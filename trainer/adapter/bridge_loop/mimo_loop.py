"""Reports the events of `pretrain_megatron_mimo`, where they differ from Bridge's usual loop."""

from __future__ import annotations

from typing import Any

from everstep.trainer.adapter.bridge_loop.loop import BridgeLoop
from everstep.trainer.base import sigterm
from everstep.trainer.features.steps.loop import Listener
from everstep.trainer.hooks.bridge import mimo_calls
from everstep.trainer.hooks.wrapping import Call


class MimoLoop(BridgeLoop):
    """The hooks into Bridge's MIMO loop, in which each rank has one module."""

    def __init__(self, listener: Listener, job_started: float) -> None:
        super().__init__(listener, job_started)
        self._unloaded: tuple[list[Any], Any] | None = None
        """The model and the optimizer, until Bridge has had its turn to load a checkpoint."""

    def save(self) -> None:
        # A save interrupts this timer, which the loop has stopped if it has returned.
        if not (timer := self._bridge.state.timers("interval-time"))._started:
            timer.start()
        super().save()

    def _save_arguments(self) -> tuple[list[Any], Any, dict[str, Any]]:
        from megatron.bridge.training.megatron_mimo_parallel_utils import get_active_module_pg

        given = self._train_arguments
        name, groups = get_active_module_pg(given["megatron_mimo_infra"])
        scheduler = next(iter(given["schedulers"].values()), None)
        return [given["model"]], scheduler, {"pg_collection": groups, "module_name": name}

    def set_up(self, call: Call) -> Any:
        if build := call.arguments["build_data_iterators_fn"]:
            call.arguments["build_data_iterators_fn"] = mimo_calls.with_hooks(build)
        return call()

    def note_scheduler(self, call: Call) -> None:
        call()
        self._scheduler = call.arguments["self"]

    def note_model(self, call: Call) -> None:
        from megatron.bridge.training.megatron_mimo_parallel_utils import unwrap_megatron_mimo_model

        given = call.arguments
        self._unloaded = [unwrap_megatron_mimo_model(given["model"])], given["optimizer"]
        call()

    def model_loaded(self, call: Call) -> Any:
        if self._unloaded is not None:
            built = self._unloaded
            self._unloaded = None
            self._announce_model(*built)
        return call()

    def run_schedule(self, call: Call) -> Any:
        return mimo_calls.run_schedule(call)

    def _metrics_in(self, result: Any) -> tuple[Any, Any, bool]:
        losses, is_skipped, grad_norm, *_ = result
        return losses, grad_norm, bool(is_skipped)

    def stop_if_told(self, call: Call) -> Any:
        """Keep a stopped job from returning to the script, as this loop does at any exit."""
        exits = call()
        if self._is_told_to_exit and not sigterm.exits_in_order.is_set():
            self.finish_saving()
            self._stop()
        return exits
