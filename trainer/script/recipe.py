"""The public function `everstep.train`. Importing this module loads only the standard library."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, NoReturn, Protocol

RUNNING = "EVERSTEP_SCRIPT"
"""The environment variable that is set while everstep runs a script."""


class DataSet(Protocol):
    """A map-style data set. A sample is a tensor, an array or a number, or a dict or tuple of
    them."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


class Recipe(NamedTuple):
    """The arguments of `train`."""

    model: Callable[[], Any] | None
    data: Callable[[], DataSet]
    loss: Callable[[Any, Any], tuple[Any, ...]]
    config: Mapping[str, Any]
    valid: Callable[[], DataSet | None] | None
    on_step: Callable[[Mapping[str, Any]], object] | None


class Called(BaseException):
    """The exception by which `train` ends a script and returns its Recipe to everstep.

    It is a BaseException, so ``except Exception`` in the script does not catch it.
    """


def train(
    *,
    model: Callable[[], Any] | None = None,
    data: Callable[[], DataSet],
    loss: Callable[[Any, Any], tuple[Any, ...]],
    config: Mapping[str, Any],
    valid: Callable[[], DataSet | None] | None = None,
    on_step: Callable[[Mapping[str, Any]], object] | None = None,
) -> NoReturn:
    """Train a model with your own data set and loss function. Call this function in a script that
    you start with ``everstep script``. Each worker runs the script up to this call, which does not
    return.

    `config` is a dict with the sections of a job file (docs/own-loop/job-files.md).

    ``model()`` is a model provider (docs/own-loop/models.md). Omit it if `config` defines the
    model, as with ``model.hf``.

    ``data()`` and ``valid()`` return the training and validation data sets, which need ``__len__``
    and ``__getitem__``. Steps take the samples in order, and start over at the end of the data set.
    everstep seeds the global random generators for each sample. One thread opens and reads the data
    sets, up to two steps ahead and never while a callback runs, so they may keep a file or an
    SQLite connection open.

    ``loss(model, batch)`` receives one microbatch, collated and on the device. It must call the
    model exactly once, and can treat it as unsharded: ``model(tokens, labels=labels)`` returns the
    loss of each token, with shape ``[batch, sequence]``, and ``model(tokens)`` returns the full
    logits. A label of -100 has a loss of 0. ``model.step`` is the current step, counted from 0. In
    every pipeline stage except the last, the call of the model does not return.

    The loss function returns the sum of the token losses, the number of tokens in that sum, and
    optionally a dict that maps metric names to pairs of a sum and a count. It must not draw from
    the global random generators, so give it its own ``torch.Generator``. If it seeds the global
    generators in step 0, everstep warns and stops prefetching data.

    ``on_step(metrics)`` is called in one worker after each committed step, with a mapping that has
    the keys ``step``, ``loss``, ``grad_norm``, ``tokens``, ``learning_rate``, ``valid_loss`` and
    ``metrics``. A call is missed if that worker fails at that moment, and it is repeated if the
    step is repeated. The callback's printed output appears in the job's output.

    If one of these functions raises an exception, and raises again on another worker, the job saves
    a checkpoint and halts with the traceback (docs/own-loop/user-code.md). If the callback fails on
    only one worker in three consecutive steps, and the job has a second replica, that worker is
    replaced. An exception in the callback after the last step only causes a warning.
    """
    if RUNNING not in os.environ:
        raise SystemExit(
            f"This script calls everstep.train. Start it with: everstep script {' '.join(sys.argv)}"
        )
    raise Called(Recipe(model, data, loss, config, valid, on_step))
