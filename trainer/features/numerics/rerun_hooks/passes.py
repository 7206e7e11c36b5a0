"""Records what a rank receives and sends in the forward and backward passes of a repeated step.

The messages between pipeline stages are recorded as the inputs and outputs of the passes. Unlike
the order of messages, these are the same for any schedule and any number of replicas.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from everstep.trainer.features.numerics.rerun_hooks.collectives import observed_by
from everstep.trainer.features.numerics.traces import Pass, PassId, Summer
from everstep.trainer.hooks import hooks, repeatability
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call

_RERUN: Final = "VALIDATE_RESULTS", "RERUNNING_IN_PLACE"
_UNSEEN: Final = "tp_comm_overlap", "symmetric_ar_type"
"""The settings with which tensors reach other GPUs without a call of torch.distributed."""
_IN_GRAPH: Final = "a CUDA graph hides what the ranks send"


@dataclass
class _Recording:
    """One pass, with its checksums still on the GPU. It implements `collectives.Observer`."""

    id: PassId
    summer: Summer
    checksums: list[Tensor] = field(default_factory=list)
    is_foreign: list[bool] = field(default_factory=list)
    is_exact: list[bool] = field(default_factory=list)

    def gave(self, tensors: Any) -> None:
        self._add(_tensors_in(tensors), is_foreign=False)

    def got(self, tensors: Any) -> None:
        self._add(_tensors_in(tensors), is_foreign=True)

    def _add(self, tensors: list[Tensor], *, is_foreign: bool) -> None:
        self.checksums.append(self.summer.checksum(tensors))
        self.is_foreign.append(is_foreign)
        self.is_exact.append(not any(map(Tensor.is_floating_point, tensors)))

    def on_host(self) -> Pass:
        checksums = torch.stack(self.checksums).cpu().numpy().tobytes()
        return Pass(self.id, checksums, self.is_foreign, self.is_exact)


class Recorder:
    """Records the passes between `start` and `stop`, for the data-parallel rank `own` of `size`."""

    def __init__(self, own: int = 0, size: int = 1) -> None:
        self._own = own
        self._size = size
        self._summer: Summer | None = None
        self._passes: list[_Recording] = []
        self._running: _Recording | None = None
        self._has_replayed = False
        self._started = Counter[Any]()
        """The number of forward passes of each model chunk."""
        self._by_output: dict[int, PassId] = {}
        self.trace: list[Pass] = []
        self.why_incomplete = "the step did not run Megatron's forward_step again"
        """Why `trace` lacks tensors that the ranks have exchanged, or ""."""
        self.is_random = False
        """Whether the model draws other random numbers on another number of replicas."""

    def start(self) -> None:
        """Begin to record a run of a step."""
        self._summer = Summer("cuda")
        self._has_replayed = False
        hooks.attach(self)

    def stop(self) -> None:
        """Replace `trace` with the run that is being recorded, if any. That waits for the GPU."""
        if self._summer is None:
            return
        torch.cuda.synchronize()
        if self._has_replayed:
            self.why_incomplete = _IN_GRAPH
            self._passes = []
        self.trace = [each.on_host() for each in self._passes]
        self.is_random = bool(repeatability.why_model_is_random([*self._started]))
        self._summer = None
        self._passes = []
        self._started = Counter()
        self._by_output = {}

    def replay(self, call: Call) -> None:
        """Give up the trace. The first step after a recovery usually precedes the capture."""
        self._has_replayed = True
        call()

    def forward(self, call: Call) -> Any:
        if self._summer is None or torch.cuda.is_current_stream_capturing():
            return call()
        self.why_incomplete = _why_unseen(call.arguments["config"])
        chunk = call.arguments["model"]
        if self.why_incomplete:
            return call()
        microbatch = self._started[chunk] * self._size + self._own
        self._started[chunk] += 1
        name = PassId([*self._started].index(chunk), microbatch, is_backward=False)
        result = self._record(name, call.arguments["input_tensor"], call)
        self._by_output.update((id(output), name) for output in _tensors_in(result[0]))
        self._passes[-1].gave(result[0])
        return result

    def backward(self, call: Call) -> Any:
        outputs = _tensors_in(call.arguments["output_tensor"]) if self._by_output else []
        if not outputs or (name := self._by_output.get(id(outputs[0]))) is None:
            return call()
        received = call.arguments["output_tensor_grad"]
        gradients = self._record(name._replace(is_backward=True), received, call)
        self._passes[-1].gave(gradients)
        return gradients

    def read_batch(self, call: Call) -> Any:
        """Record the samples, so that a loader that yields others in a rerun blames no GPU."""
        batch = call()
        if running := self._running:
            # An attention mask is large, and follows from the tokens.
            samples = (each for each in _tensors_in(batch) if each.dtype != torch.bool)
            running.checksums[0] += running.summer.checksum(samples)
        return batch

    def _record(self, name: PassId, received: Any, call: Call) -> Any:
        assert self._summer is not None
        self._running = running = _Recording(name, self._summer)
        self._passes.append(running)
        running.got([])  # The place of the samples, which only some ranks read.
        running.got(received)
        with observed_by(running):
            result = call()
        self._running = None
        return result


@dataclass(frozen=True)
class RepeatedRuns:
    """The hook that records Megatron's reruns in place, and a step for which `is_repeated()`."""

    recorder: Recorder
    is_repeated: Callable[[], bool]

    def between_runs(self, call: Call) -> Any:
        self.recorder.stop()
        machine = call.arguments["self"]
        runs = call()
        is_rerun = (machine.mode.name, machine.state.name) == _RERUN
        # The trace of a rejected run stays, because an intermittent error may spare the next one.
        is_recorded = not is_rerun if self.is_repeated() else is_rerun
        if runs and is_recorded:
            self.recorder.start()
        return runs


def _tensors_in(values: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]


def _why_unseen(config: Any) -> str:
    names = [name for name in _UNSEEN if getattr(config, name, None) not in (None, False, "none")]
    if getattr(config, "moe_token_dispatcher_type", None) == "flex" and config.num_moe_experts:
        names.append("moe_token_dispatcher_type flex")
    return f"--{names[0].replace('_', '-')} hides what the ranks send" if names else ""


_MACHINE = "megatron.core.rerun_state_machine"
_SCHEDULES = "megatron.core.pipeline_parallel.schedules"

CHECKSUMS: Final = Feature(
    "checksums of repeated steps",
    without="A GPU that computes wrong results is removed together with its replica.",
    hooks={
        Recorder: {
            f"{_SCHEDULES}:forward_step(model, input_tensor, config)": Recorder.forward,
            f"{_SCHEDULES}:backward_step(output_tensor, output_tensor_grad)": Recorder.backward,
            f"{_MACHINE}:RerunDataIterator.__next__": Recorder.read_batch,
            "torch.cuda:CUDAGraph.replay": Recorder.replay,
        },
        RepeatedRuns: {
            f"{_MACHINE}:RerunStateMachine.should_run_forward_backward": RepeatedRuns.between_runs
        },
    },
    uses=(f"{_MACHINE}:RerunStateMachine.mode", f"{_MACHINE}:RerunStateMachine.state"),
)
