"""Records each step on a tape, and hands it to a `Handler` if any rank's result has risen.

The ranks must agree on that before the update, which takes a wait for the GPU. Megatron's rerun
state machine has one at this very place, to learn whether any rank wants a rerun, and one flag does
for both. With `--rerun-mode disabled` there is none, but most jobs wait for the passes before the
update all the same, to check or to clip the gradients. Any other records a step only if `may_wait`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, Final, Protocol

import torch
import torch.distributed as dist

from everstep.trainer.features.numerics.judging.levels import Levels
from everstep.trainer.features.numerics.replay.generators import Generators
from everstep.trainer.features.numerics.replay.model import Model
from everstep.trainer.features.numerics.replay.step import Measured, Recording, Step
from everstep.trainer.features.numerics.replay.tape import Obstacle, Tape
from everstep.trainer.features.numerics.rerun_hooks.local_results import LocalResults
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call

SEARCH_INTERVAL: Final = 256
"""The steps after which the model is searched again, for hooks that the script has added."""
MOST_BYTES: Final = 256 << 20
SHARE_OF_SPARE_MEMORY: Final = 4


class Handler(Protocol):
    """Decides which steps are replayed, and what follows from that."""

    def may_wait(self, step: int) -> bool:
        """Return whether `step` is worth a wait for the GPU. All ranks must say the same."""

    def holds_everywhere(self, condition: bool) -> bool:
        """Return whether `condition` holds on all ranks, which must all ask. This needs no GPU."""

    def fires(self, step: int, rise: float, *, has_own_code: bool) -> bool:
        """Return whether this rank wants a replay for the `rise` of its own result."""

    def step_rose(self, step: Step) -> None:
        """Handle a step for which any rank has fired. All ranks are called, before the update."""


class TapedSteps:
    """The hooks that record steps. They must be attached on all ranks or on none."""

    def __init__(self, handler: Handler, local: LocalResults) -> None:
        self._handler = handler
        self._local = local
        self._levels = Levels()
        self._first_step: int | None = None
        self._model: Model | None = None
        self._searched_at = 0
        self._optimizer: Any = None
        self._most_bytes = 0
        self._is_possible = self._may_overflow = False
        self._waits_anyway: bool | None = None
        self._recording: Recording | None = None
        """The latest run of the passes, until the ranks have agreed on it."""
        self._is_judged = False
        self._obstacle: Obstacle | None = None
        """What the step of the latest search has met."""

    @property
    def why_off(self) -> str:
        """Why the latest step could not have been replayed, or ""."""
        if not self._is_possible:
            return "the job has FSDP, MIMO's separate grids or a CUDA graph of the whole iteration"
        if not self._is_judged:
            return "with these flags, Megatron does not wait for the passes before the update"
        return self._obstacle.value if self._obstacle else ""

    def train_step(self, call: Call) -> Any:
        step = library.current().iteration(call)
        given = call.arguments
        self._is_judged = False
        if self._first_step is None:
            # The first step still builds caches, CUDA graphs and the optimizer's state.
            self._first_step = step
            self._is_possible = _can_replay(_as_list(given["model"]))
            self._may_overflow = bool(getattr(library.current().arguments(), "fp16", False))
        elif self._is_possible and (schedule := given.get("forward_backward_func")):
            self._optimizer = given["optimizer"]
            given["forward_backward_func"] = partial(self._run_passes, step, schedule)
        try:
            return call()
        finally:
            self._recording = None

    def reduce_request(self, call: Call) -> Any:
        """Let the all-reduce of Megatron's request for a rerun also carry this rank's."""
        recording, self._recording = self._recording, None
        if recording is None:
            return call()
        machine = call.arguments["self"]
        if not self._judge(recording, has_request=machine.rerun_requested):
            return False
        # A redo withdraws the request.
        call.arguments["value"] = machine.rerun_requested
        return call()

    def _run_passes(
        self, step: int, schedule: Callable[..., Any], /, *args: Any, **given: Any
    ) -> Any:
        from megatron.core.rerun_state_machine import get_rerun_state_machine

        machine = get_rerun_state_machine()
        mode = machine.get_mode().name
        has_wait = mode == "VALIDATE_RESULTS" and machine.state.name == "INITIAL_RUN"
        is_usual = not (args or given.get("forward_only"))
        if not (is_usual and (has_wait or (mode == "DISABLED" and self._may_wait(step, given)))):
            return schedule(*args, **given)
        recording = self._record(step, schedule, given)
        # The second run of a script's own `train_step` adds to the gradients of its first.
        if self._recording is not None or given.get("force_all_reduce"):
            recording.tape.give_up(Obstacle.OTHER_SCHEDULE)
        self._recording = recording
        if not has_wait:
            self._judge(recording, has_request=False)
        return recording.reports

    def _may_wait(self, step: int, given: dict[str, Any]) -> bool:
        if self._waits_anyway is None:
            is_by_flags = _flags_make_host_wait(_as_list(given["model"])[0].ddp_config)
            # What is installed may differ between nodes.
            self._waits_anyway = is_by_flags or self._handler.holds_everywhere(_clips_on_host())
        return self._waits_anyway or self._handler.may_wait(step)

    def _record(self, step: int, schedule: Callable[..., Any], given: dict[str, Any]) -> Recording:
        chunks = _as_list(given["model"])
        model = self._model
        is_due = model is None or step >= self._searched_at + SEARCH_INTERVAL
        if model is None or is_due or model.chunks != chunks:
            self._model = model = Model(chunks, self._optimizer)
            self._searched_at = step
            self._most_bytes = min(MOST_BYTES, _spare_bytes() // SHARE_OF_SPARE_MEMORY)
        before = model.state()
        iterators = _as_list(given["data_iterator"])
        tape = Tape(iterators, Generators(before.generators), self._most_bytes)
        forward_step = partial(tape.record, given["forward_step_func"])
        watching = model.watching() if step == self._searched_at else nullcontext()
        with watching, tape.recording(chunks), self._local.all_norms() as norms:
            reports = schedule(**given | {"forward_step_func": forward_step})
        return Recording(step, schedule, given, before, tape, norms, reports)

    def _judge(self, recording: Recording, *, has_request: bool) -> bool:
        """Call the handler if any rank fires. Return whether any does, or `has_request`."""
        assert self._model is not None
        first = Measured.read(recording.tape.sizes, recording.norms)
        self._is_judged = True
        if recording.step == self._searched_at:
            self._obstacle = recording.tape.obstacle()
        rise = self._rise_of(first.readings)
        fires = self._handler.fires(recording.step, rise, has_own_code=self._model.has_own_code)
        is_flagged = _on_any_rank(fires or has_request)
        if is_flagged and _on_any_rank(fires):
            # The script may have added a hook since the last search.
            model = Model(self._model.chunks, self._optimizer)
            self._handler.step_rose(Step(recording, first, self._rise_of, model, self._local))
        self._levels.add(first.readings)
        return is_flagged

    def _rise_of(self, readings: tuple[float, ...]) -> float:
        rise = self._levels.rise_of(readings)
        return 0.0 if self._may_overflow and math.isinf(rise) else rise


def _can_replay(model: list[Any]) -> bool:
    """Return False for FSDP, for MIMO's separate grids, and for a graph of the whole iteration."""
    from megatron.core.distributed import DistributedDataParallel

    flags = library.current().arguments()
    graphs = (getattr(flags, f"cuda_graph_{name}", "") for name in ("impl", "scope"))
    is_one_graph = any("full_iteration" in str(it) for it in graphs)
    return not is_one_graph and all(isinstance(it, DistributedDataParallel) for it in model)


def _flags_make_host_wait(ddp_config: Any) -> bool:
    """Return whether a setting makes Megatron read a result of the passes before the update."""
    flags = library.current().arguments()
    return any(
        (
            library.current().checks_losses(),
            ddp_config.check_for_nan_in_grad,
            ddp_config.check_for_large_grads,
            *(getattr(flags, name, False) for name in ("fp16", "log_num_zeros_in_grad")),
        )
    )


def _clips_on_host() -> bool:
    """Return whether Megatron reads the gradient norm, as it then does even without clipping."""
    from megatron.core.optimizer import clip_grads

    return getattr(clip_grads, "multi_tensor_scale_tensor_impl", None) is None


def _spare_bytes() -> int:
    """Return the GPU memory that this process could have had besides its largest use."""
    free, _ = torch.cuda.mem_get_info()
    return max(0, free + torch.cuda.memory_reserved() - torch.cuda.max_memory_allocated())


def _on_any_rank(flag: bool) -> bool:
    # Unlike Megatron's copy from the host, filling a tensor does not wait for the GPU.
    flags = torch.full((1,), int(flag), dtype=torch.int32, device="cuda")
    dist.all_reduce(flags)
    return bool(flags.item())


def _as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, list) else [value]
