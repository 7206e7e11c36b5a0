"""Runs a job's start-up and first step alone, once for each kind of pipeline stage.

That leaves the process with its CUDA context, its libraries' kernels, its compiled functions and
its data sets' open files, so the other ranks need not wait for those when it takes a rank. By
default, Megatron runs with the settings that rank 0 has recorded. With megatron.warm_up=script, the
script itself runs, also in a job's first ranks (`payoff`). This module does not import torch,
because the script may have to import it first.

Kernels that only an evaluation, another TP rank or an unusual middle stage needs are still compiled
after the process has joined.

A process builds the first, a middle and the last stage, or only its own if that is known.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from everstep.health.formatting import gist
from everstep.trainer.base import variables
from everstep.trainer.base.assignment import WarmUp
from everstep.trainer.base.moved import MOVED
from everstep.trainer.config.run import RunConfig
from everstep.trainer.features.in_place.datasets import KeptData
from everstep.trainer.features.warm_up import payoff
from everstep.trainer.features.warm_up.isolation import Isolation
from everstep.trainer.features.warm_up.record import Record
from everstep.trainer.hooks.imports import when_imported

VARIABLE: Final = "EVERSTEP_WARM_UP"
"""The environment variable that tells a script that it only pretends to be its rank."""

RunScript = Callable[[Callable[[], None]], None]
"""Runs the script until `Interrupted` and frees it. Its argument attaches hooks to Megatron."""
RunAlone = Callable[[Callable[[], None]], None]
"""Does the same with its argument in the place of the script."""


def warm_up(config: RunConfig, gpu: int, run_script: RunScript, stage: int | None = None) -> str:
    """Warm this process up for a pipeline `stage` or for any, and return why that failed, or "".

    After a failure the process stays isolated, since the script's threads may still be running. It
    must then be killed.
    """

    def play(isolation: Isolation) -> None:
        began = time.monotonic()
        steps: list[float] = []
        run_script(partial(_attach_hooks, isolation, steps, is_spare=stage is None))
        payoff.plays.append(payoff.Play(time.monotonic() - began, sum(steps)))

    return _play_all(ranks_to_play(config, stage), config, gpu, "the script", play)


def warm_up_model(order: WarmUp, gpu: int, run_alone: RunAlone, data: KeptData) -> str:
    """Do as `warm_up`, but without the script. Megatron must be imported."""
    from everstep.trainer.features.warm_up import made_up, recipe

    record = Record.of(order)
    if not (content := record.await_content()):
        return f"{record.path} lacks this start's flags; keep the run directory on shared storage"
    if isinstance(found := recipe.unpickled(content), str):
        return found
    world_size, settings, files = found

    def pretrain(isolation: Isolation) -> None:
        _attach_hooks(isolation, [], is_spare=True)
        # Megatron changes its settings, so each stage needs its own. They may import modules.
        made_up.pretrain(recipe.unpickled(settings), partial(data.open_ahead, files))

    # A job may have had fewer replicas since its start.
    parallel = order.config.parallel
    replicas = world_size // (parallel.tensor * parallel.pipeline)
    parallel = parallel.model_copy(update={"replicas": replicas})
    config = order.config.model_copy(update={"parallel": parallel})
    ranks = ranks_to_play(config, order.stage)
    ranks = ranks if order.stage is None else ranks[-1:]
    return _play_all(ranks, config, gpu, "Megatron", lambda it: run_alone(partial(pretrain, it)))


def _play_all(
    ranks: list[int], config: RunConfig, gpu: int, actor: str, play: Callable[[Isolation], None]
) -> str:
    isolation = Isolation(actor)
    try:
        isolation.check_imports([*sys.modules])
        when_imported("torch", lambda: _isolate_torch(isolation))
        for rank in ranks:
            with _playing(rank, config, gpu):
                play(isolation)
        _forget_peak_memory()
        isolation.end()
    except BaseException as error:
        return isolation.refusal or _describe(error, actor)
    return ""


def ranks_to_play(config: RunConfig, own_stage: int | None = None) -> list[int]:
    """Return a rank of the first, a middle and the last pipeline stage of each of a job's models.

    A process that knows its `own_stage` needs only the first and that one.
    Rank 0 comes first, because a script's other ranks need its broadcasts. All have TP rank 0, and
    so get their batches from the data set and not from a peer.
    """
    parallel = config.parallel
    megatron = config.megatron
    stage_ranks = parallel.tensor * (megatron.adjacent_replicas or parallel.replicas)
    modules = [(it.first, it.stages, it.width * it.replicas) for it in megatron.modules]
    return sorted(
        first + stage * stride
        for first, stages, stride in modules or [(0, parallel.pipeline, stage_ranks)]
        for stage in ({0, stages // 2, stages - 1} if own_stage is None else {0, own_stage})
    )


@contextmanager
def _playing(rank: int, config: RunConfig, gpu: int) -> Iterator[None]:
    """Set the variables of a rank in the job without failures."""
    nodes = [each // config.cluster.devices_per_node for each in range(config.parallel.devices)]
    added = {VARIABLE: "1", MOVED: "1", "WANDB_MODE": "disabled"} | variables.of_rank(
        rank=rank,
        node=nodes[rank],
        nodes=nodes,
        local_rank=gpu,
        address="127.0.0.1:0",
        job=config.job,
        restarts=0,
        most_restarts=0,
    )
    before = {name: os.environ[name] for name in added if name in os.environ}
    os.environ.update(added)
    yield
    if (wandb := sys.modules.get("wandb")) is not None:
        # It would remember that it is disabled.
        wandb.teardown()
    for name in added:
        os.environ.pop(name, None)
    os.environ.update(before)


def _isolate_torch(isolation: Isolation) -> None:
    """Cover what torch and safetensors send and write from native code."""
    import safetensors.torch
    import torch

    from everstep.trainer.features.warm_up.local_groups import Peers

    def open_archive(plain: Callable[..., Any], file: Any) -> Any:
        is_discarded = isinstance(file, str | os.PathLike) and not isolation.may_change(file)
        return plain(os.devnull if is_discarded else file)

    def map_file(plain: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("shared") or any(args[1:2]):
            isolation.refuse("maps a file with shared=True")
        return plain(*args, **kwargs)

    Peers(isolation).replace_backends()
    for owner in torch, torch.UntypedStorage:
        isolation.replace(owner, "from_file", map_file)
    isolation.replace(torch.serialization, "_open_zipfile_writer", open_archive)
    isolation.replace(safetensors.torch, "serialize_file", lambda *_, **__: None)
    isolation.forbid(torch.autograd.profiler, "_prepare_profiler", "starts torch's profiler")


def _attach_hooks(isolation: Isolation, step_seconds: list[float], *, is_spare: bool) -> None:
    from everstep.trainer.features.warm_up import feature

    feature.attach(isolation.refuse, step_seconds.append, is_spare=is_spare)


def _forget_peak_memory() -> None:
    """Keep the rank from reporting the peak of another stage."""
    from torch import cuda

    if cuda.is_initialized():
        cuda.reset_peak_memory_stats()


def _describe(error: BaseException, what: str) -> str:
    from everstep.trainer.base.errors import CannotStay, describe
    from everstep.trainer.script.tracebacks import users_frames

    if isinstance(error, CannotStay):
        return str(error)
    frames = users_frames(error)[-1:]
    where = "".join(f" in line {it.lineno} of {Path(it.filename).name}" for it in frames)
    return f"{what} failed{where} as rank {os.environ.get('RANK')}: {gist(describe(error))}"
