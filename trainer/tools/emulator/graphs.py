"""CUDA graphs: a capture records operators and collectives, and a replay runs only those.

The captured operators run once, to give their tensors memory, and their writes are then undone.
Collectives wait for the replay, in which torch neither counts nor times them. A replay uses one
stream, graphs share no memory, and other threads' calls during a capture are not checked.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

from everstep.trainer.tools.emulator.imports import after_import
from everstep.trainer.tools.emulator.nccl.communicator import Communicator
from everstep.trainer.tools.emulator.nccl.operations import Operation

_launch = Communicator.launch
_open: list[_Capture] = []
"""The capture that is under way, if any."""


class _Capture(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.nodes: list[Callable[[], object]] = []
        self.undo: list[Callable[[], object]] = []

    def __torch_dispatch__(
        self,
        function: Any,
        types: Sequence[type],
        given: Sequence[Any] = (),
        named: dict[str, Any] | None = None,
    ) -> Any:
        if set(types) - {Tensor, torch.nn.Parameter}:
            return NotImplemented
        named = named or {}
        schema = function._schema.arguments
        random = None
        if function.is_view or torch.Tag.inplace_view in function.tags or "stream" in str(function):
            return function(*given, **named)
        if function is torch.ops.aten._local_scalar_dense.default and given[0].is_cuda:
            raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
        if torch.Tag.nondeterministic_seeded in function.tags:
            random = (named.get("generator") or _generator()).graphsafe_get_state()
            self.undo.append(partial(random.set_state, random.get_state()))
        values = dict(zip((it.name for it in schema), given, strict=False)) | named
        self._keep(
            [values.get(it.name) for it in schema if it.alias_info and it.alias_info.is_write]
        )
        result = function(*given, **named)
        if _on_gpu((given, named, result)):
            given, named, outputs = _aliases((given, named, _on_gpu(result)))
            self.nodes.append(partial(_run_operator, function, given, named, outputs, random))
        return result

    def add_collective(self, communicator: Communicator, operations: Sequence[Operation]) -> None:
        kept = [
            replace(it, reads=_aliases(it.reads), writes=_aliases(it.writes)) for it in operations
        ]
        self.nodes.append(partial(_launch, communicator, kept, asynchronous=False))
        # The next operators may use a result as an index.
        indexes = [each for it in kept for each in it.writes if each.dtype == torch.int64]
        self._keep(indexes)
        for each in indexes:
            each.zero_()

    def _keep(self, tensors: object) -> None:
        self.undo += [partial(it.data.copy_, it.data.clone()) for it in _on_gpu(tensors)]


def _on_gpu(values: object) -> list[Tensor]:
    return [it for it in tree_leaves(values) if isinstance(it, Tensor) and it.is_cuda]


def _aliases(values: Any) -> Any:
    return tree_map_only(Tensor, lambda it: it.data, values)


def _generator() -> torch.Generator:
    return torch.cuda.default_generators[torch.cuda.current_device()]


def _run_operator(
    function: Callable[..., object],
    given: Sequence[Any],
    named: dict[str, Any],
    outputs: list[Tensor],
    random: torch.Generator | None,
) -> None:
    usual = _generator().graphsafe_get_state()
    _generator().graphsafe_set_state(random or usual)
    result = function(*given, **named)
    _generator().graphsafe_set_state(usual)
    for kept, new in zip(outputs, _on_gpu(result), strict=True):
        if kept.data_ptr() != new.data_ptr():
            kept.copy_(new)


def _launch_or_record(
    communicator: Communicator, operations: Sequence[Operation], **kwargs: Any
) -> torch.cuda.Stream:
    if not _open:
        return _launch(communicator, operations, **kwargs)
    with _disable_current_modes():
        _open[0].add_collective(communicator, operations)
    return torch.cuda.current_stream()


def _begin(self: Any, *_: object, **__: object) -> None:
    _open.append(_Capture().__enter__())  # type: ignore[no-untyped-call]


def _end(self: Any) -> None:
    capture = _open.pop()
    capture.__exit__(None, None, None)  # type: ignore[no-untyped-call]
    torch.cuda.synchronize()
    while capture.undo:
        capture.undo.pop()()
    torch.cuda.synchronize()
    self.nodes = capture.nodes


def _replay(self: Any) -> None:
    with torch.no_grad():
        for node in self.nodes:
            node()


def _reset(self: Any) -> None:
    # CUDA frees a graph's memory only after its last replay.
    if vars(self).get("nodes"):
        torch.cuda.synchronize()
        del self.nodes


def _keep_weak_tensors_alive(utils: Any) -> None:
    """Transformer Engine would make a tensor from an address, which a CPU build cannot."""
    utils.make_weak_ref = _aliases


def _nothing(*_: object, **__: object) -> None:
    pass


def install() -> None:
    graph: Any = torch.cuda.CUDAGraph
    graph.__new__ = lambda kind, *_, **__: object.__new__(kind)
    graph.capture_begin = _begin
    graph.capture_end = _end
    graph.replay = _replay
    graph.reset = _reset
    graph.__init__ = graph.__del__ = graph.register_generator_state = _nothing
    graph.pool = lambda _: torch.cuda.graph_pool_handle()
    vars(torch.cuda.graphs).update(_cuda_isCurrentStreamCapturing=lambda: bool(_open))
    vars(torch._C).update(
        _cuda_beginAllocateCurrentThreadToPool=_nothing, _cuda_endAllocateToPool=_nothing
    )
    communicator: Any = Communicator
    communicator.launch = _launch_or_record
    after_import("transformer_engine.pytorch.utils", _keep_weak_tensors_alive)
