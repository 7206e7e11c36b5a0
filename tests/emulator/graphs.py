"""CUDA graphs: a capture records operators and collectives, and a replay runs only those.

The captured operators run once, to give their tensors memory, and their writes are then undone.
Collectives wait for the replay, in which torch neither counts nor times them. A replay uses one
stream, graphs share no memory, and other threads' calls during a capture are not checked.
"""

from dataclasses import replace
from functools import partial

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

from everstep.trainer.emulator.imports import after_import
from everstep.trainer.emulator.nccl.communicator import Communicator

_launch = Communicator.launch
_open = []
"""The capture that is under way, if any."""


class _Capture(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.nodes, self.undo = [], []

    def __torch_dispatch__(self, function, types, given=(), named=None):
        if set(types) - {torch.Tensor, torch.nn.Parameter}:
            return NotImplemented
        named, schema, random = named or {}, function._schema.arguments, None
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
            tensors = _aliases((given, named, _on_gpu(result)))
            self.nodes.append(partial(_run_operator, function, *tensors, random))
        return result

    def add_collective(self, communicator, operations):
        kept = [
            replace(it, reads=_aliases(it.reads), writes=_aliases(it.writes)) for it in operations
        ]
        self.nodes.append(partial(_launch, communicator, kept, asynchronous=False))
        # The next operators may use a result as an index.
        indexes = [each for it in kept for each in it.writes if each.dtype == torch.int64]
        self._keep(indexes)
        for each in indexes:
            each.zero_()

    def _keep(self, tensors):
        self.undo += [partial(it.data.copy_, it.data.clone()) for it in _on_gpu(tensors)]


def _on_gpu(values):
    return [it for it in tree_leaves(values) if isinstance(it, torch.Tensor) and it.is_cuda]


def _aliases(values):
    return tree_map_only(torch.Tensor, lambda it: it.data, values)


def _generator():
    return torch.cuda.default_generators[torch.cuda.current_device()]


def _run_operator(function, given, named, outputs, random):
    usual = _generator().graphsafe_get_state()
    _generator().graphsafe_set_state(random or usual)
    result = function(*given, **named)
    _generator().graphsafe_set_state(usual)
    for kept, new in zip(outputs, _on_gpu(result), strict=True):
        if kept.data_ptr() != new.data_ptr():
            kept.copy_(new)


def _launch_or_record(communicator, operations, **kwargs):
    if not _open:
        return _launch(communicator, operations, **kwargs)
    with _disable_current_modes():
        _open[0].add_collective(communicator, operations)
    return torch.cuda.current_stream()


def _begin(self, pool=None, capture_error_mode="global", **_):
    _open.append(_Capture().__enter__())


def _end(self):
    (capture := _open.pop()).__exit__(None, None, None)
    torch.cuda.synchronize()
    while capture.undo:
        capture.undo.pop()()
    torch.cuda.synchronize()
    self.nodes = capture.nodes


def _replay(self):
    with torch.no_grad():
        for node in self.nodes:
            node()


def _reset(self):
    # CUDA frees a graph's memory only after its last replay.
    if vars(self).get("nodes"):
        torch.cuda.synchronize()
        del self.nodes


def _keep_weak_tensors_alive(utils):
    """Transformer Engine would make a tensor from an address, which a CPU build cannot."""
    utils.make_weak_ref = _aliases


def install():
    graph, nothing = torch.cuda.CUDAGraph, lambda *_, **__: None
    graph.__new__ = lambda kind, *_, **__: object.__new__(kind)
    graph.capture_begin, graph.capture_end, graph.replay, graph.reset = (
        _begin,
        _end,
        _replay,
        _reset,
    )
    graph.__init__ = graph.__del__ = graph.register_generator_state = nothing
    graph.pool = lambda _: torch.cuda.graph_pool_handle()
    torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: bool(_open)
    torch._C._cuda_beginAllocateCurrentThreadToPool = lambda _device, _pool: None
    torch._C._cuda_endAllocateToPool = lambda _device, _pool: None
    Communicator.launch = _launch_or_record
    after_import("transformer_engine.pytorch.utils", _keep_weak_tensors_alive)
