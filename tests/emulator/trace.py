"""A trace of the kernels that a process launches, and of the host's waits for the GPU.

The emulator's own kernels write the trace, so it covers all threads, including autograd's. A
dispatch mode would not work, because torch takes other code paths under one, and it misses the
collectives of a Python group. Views and allocations launch nothing, so the trace omits them.
"""

from contextlib import contextmanager
from functools import cache
from typing import NamedTuple


class Operator(NamedTuple):
    """A kernel, a copy or a collective. Each of its tensors reads like `BFloat16[12, 32]`.

    The default stream is 0, and the others are numbered as the trace first uses them. Tensors of
    the host are left out, so a `copy_` that writes nothing goes to the host.
    """

    name: str
    stream: int | None = None
    reads: tuple[str, ...] = ()
    writes: tuple[str, ...] = ()

    @property
    def is_collective(self):
        """A batch of collectives or messages is one operator, with the name of its first."""
        return self.name.startswith("NCCL")


SYNCHRONIZE = Operator("synchronize")
"""The host waits for a stream, a value or a blocking copy, or the training waits for an event."""


# Steps launch the same operators again and again, so their traces can share them.
_operator = cache(Operator)


@contextmanager
def traced():
    """Yields a list, which has the operators of the block when that ends. Blocks do not nest."""
    # Processes without emulated GPUs import this module to read traces.
    from everstep.trainer.tools.emulator.library import library

    operators = []
    library.start_trace()
    try:
        yield operators
    finally:
        operators += _parse(library.stop_trace().decode())


def _parse(text):
    """native/trace.h writes a line for each tensor. A stream and a tick name one launch, whose
    lines may be mixed with those of other threads."""
    streams, operators = {"0": 0}, {}
    for number, line in enumerate(text.splitlines()):
        if line == SYNCHRONIZE.name:
            operators[number] = SYNCHRONIZE
            continue
        stream, tick, name, use, tensor = line.split("\t")
        if (key := (stream, tick, name)) not in operators:
            operators[key] = name, streams.setdefault(stream, len(streams)), [], []
        operators[key][2 if use == "reads" else 3].append(tensor)
    return [
        _operator(name, on, (*read,), (*wrote,)) for name, on, read, wrote in operators.values()
    ]
