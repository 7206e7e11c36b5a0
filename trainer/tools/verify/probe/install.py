"""Puts the probe into torch, Megatron and the loggers, each as the script imports it.

A fork may lack any of these names, so several of them lead to the same settings.
everstep's own hooks come later, when the script's import statement ends, and so wrap the probe's.
"""

from __future__ import annotations

import mmap
import os
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import msgspec

from everstep.trainer.hooks.imports import after_each_module
from everstep.trainer.hooks.wrapping import Call, around
from everstep.trainer.tools.emulator.imports import after_import
from everstep.trainer.tools.verify.orders import VARIABLE, Orders
from everstep.trainer.tools.verify.probe.outputs import Outputs
from everstep.trainer.tools.verify.probe.overlay import Overlay

if TYPE_CHECKING:
    from everstep.trainer.tools.verify.probe.updates import Updates


def install() -> None:
    """Install the probe, with the orders that the environment names."""
    with Path(os.environ[VARIABLE]).open("rb") as file:
        _Probe(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)).install()


class _Probe:
    """The probe of this process. Its `orders` stay mapped, which shows it in /proc/PID/maps."""

    def __init__(self, orders: mmap.mmap) -> None:
        self._mapped = orders
        self._orders = msgspec.json.decode(orders[:], type=Orders)
        self._outputs = Outputs(self._orders)
        self._overlay = Overlay(self._orders.scratch / "files", self._outputs.stays_real)
        self._bridge_state: Callable[[], Any] = lambda: None
        self._run: tuple[str | None, bool] | None = None

    def install(self) -> None:
        sys.addaudithook(self._outputs.audit)
        self._overlay.install()
        # A recovery in place may have the script import a module anew.
        after = partial(after_import, always=True)
        after("torch", lambda _: self._updates)
        after("megatron.core.optimizer.optimizer", self._watch_megatron_optimizers)
        hooks: dict[str, Callable[[Call], Any]] = {
            "megatron.training.arguments:parse_args": self._parse,
            "megatron.training.arguments:validate_args": self._configure,
            "megatron.training.global_vars:set_args": self._configure,
            "megatron.training.global_vars:set_run_config": self._configure,
            "megatron.training.config.container:PretrainConfigContainer.__init__": self._configure,
            "megatron.training.training:training_log": self._log,
            "megatron.core.optimizer.optimizer_cuda_graph:OptimizerCudaGraphWrapper.__call__": (
                lambda call: self._updates.graphed_update(call)
            ),
            "megatron.bridge.training.config:runtime_config_update": self._configure,
            "megatron.bridge.training.config:megatron_mimo_runtime_config_update": self._configure,
            "megatron.bridge.training.state:GlobalState.__init__": self._keep_bridge_state,
            "megatron.bridge.training.train:training_log": self._log,
            "megatron.bridge.training.train_megatron_mimo:training_log": self._log,
            "torch.serialization:save": self._save,
            "torch.utils.tensorboard.writer:SummaryWriter.__init__": self._open_tensorboard,
            "tensorboardX.writer:SummaryWriter.__init__": self._open_tensorboard,
            "wandb:init": self._open_wandb,
            "everstep.elastic.snapshots.pace:Pace.step_ends": self._space_snapshots,
        }
        for name, hook in hooks.items():
            module, path = name.split(":")
            after(module, partial(_wrap_if_present, path, hook))
        after_each_module(self._watch_copy_of_loop)

    def _watch_copy_of_loop(self, module: ModuleType) -> None:
        names = vars(module)
        is_own = getattr(names.get("training_log"), "__globals__", None) is names
        if is_own and "train_step" in names and not module.__name__.startswith("megatron."):
            around(module, "training_log", self._log)

    @cached_property
    def _updates(self) -> Updates:
        from everstep.trainer.tools.verify.probe.updates import Updates

        return Updates(self._orders, self._outputs, self._iteration)

    def _watch_megatron_optimizers(self, module: ModuleType) -> None:
        def watch(kind: Any) -> None:
            if "step" in vars(kind):
                around(kind, "step", self._updates.megatron_update)
            for subclass in kind.__subclasses__():
                watch(subclass)

        base = module.MegatronOptimizer
        around(base, "__init__", self._updates.build_megatron_optimizer)
        watch(base)
        base.__init_subclass__ = classmethod(watch)

    def _iteration(self) -> int | None:
        """Return the number of iterations that are done, from wherever this Megatron counts."""
        if (state := self._bridge_state()) is not None:
            return int(state.train_state.step)
        counters = self._outputs.settings
        with suppress(KeyError, AttributeError, AssertionError):
            counters.append(sys.modules["megatron.training.global_vars"].get_train_state())
        found = [
            getattr(it, name, None) for it in counters for name in ("iteration", "curr_iteration")
        ]
        return max((count for count in found if isinstance(count, int)), default=None)

    def _notice_new_run(self) -> None:
        """Begin anew if this process runs the script again, for a warm-up or another plan."""
        is_warm_up = bool(os.environ.get("EVERSTEP_WARM_UP"))
        run = os.environ.get("TORCHELASTIC_RESTART_COUNT"), is_warm_up
        if run != self._run and (self._run or is_warm_up):
            self._bridge_state = lambda: None
            self._outputs.begin_run()
            self._updates.begin_run(is_warm_up=is_warm_up)
        self._run = run

    def _parse(self, call: Call) -> Any:
        self._notice_new_run()
        self._outputs.redirect(args := call())
        return args

    def _configure(self, call: Call) -> Any:
        self._notice_new_run()
        if hasattr(settings := next(iter(call.arguments.values())), "__dict__"):
            self._outputs.redirect(settings)
        return call()

    def _keep_bridge_state(self, call: Call) -> None:
        self._notice_new_run()
        if (state := self._bridge_state()) is None or state.cfg is None:
            self._bridge_state = weakref.ref(call.arguments["self"])
        call()

    def _space_snapshots(self, call: Call) -> Any:
        """Take no snapshot from the save to the kill, as most real failures come between two."""
        orders = self._orders
        if (
            orders.kills
            and call.arguments["step"] + 1 == (orders.first or 0) + orders.schedule.saved
        ):
            call.arguments["self"].shortest_interval = orders.schedule.steps
        return call()

    def _log(self, call: Call) -> Any:
        return self._updates.log(call)

    def _save(self, call: Call) -> Any:
        self._outputs.check_save(file := call.arguments["f"])
        call.arguments["f"] = self._overlay.for_writing(file, keeps=False)
        return call()

    def _open_tensorboard(self, call: Call) -> None:
        name = "logdir" if "logdir" in call.arguments else "log_dir"
        call.arguments[name] = str(self._orders.scratch / "tensorboard")
        call()

    def _open_wandb(self, call: Call) -> Any:
        call.arguments.update(mode="disabled", dir=str(self._orders.scratch))
        return call()


def _wrap_if_present(path: str, hook: Callable[[Call], Any], module: ModuleType) -> None:
    inside, _, name = path.rpartition(".")
    owner = getattr(module, inside, None) if inside else module
    if owner is not None and hasattr(owner, name):
        around(owner, name, hook)
