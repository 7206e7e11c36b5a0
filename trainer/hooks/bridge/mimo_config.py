"""Reads the model of a `pretrain_megatron_mimo` job, whose provider holds a spec for each module.

As in a MIMO script of Megatron-LM, the job's flags describe the language model.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from everstep.elastic.planning.shape.module_grids import LANGUAGE


def is_mimo(config: Any) -> bool:
    """Return whether the modules of the model have their own parallel layouts."""
    return getattr(config.model, "megatron_mimo_parallelism_config", None) is not None


def language_parts(config: Any) -> tuple[Any, Any]:
    """Return the language model's TransformerConfig, and its parallel sizes."""
    layouts = config.model.megatron_mimo_parallelism_config
    return config.model.language_model_spec.params["config"], layouts.get_parallelism(LANGUAGE)


def flags_of(config: Any) -> dict[str, Any]:
    """Return the flags that no field of the same name holds."""
    _, sizes = language_parts(config)
    given = config.model.language_model_spec.params
    return {
        "world_size": config.model.megatron_mimo_parallelism_config.total_world_size,
        # Bridge's microbatch is that of all replicas together.
        "micro_batch_size": max(1, config.train.micro_batch_size // sizes.data_parallel_size),
        "seq_length": config.dataset.seq_length,
        "vocab_size": given.get("vocab_size"),
        "share_embeddings_and_output_weights": given.get("share_embeddings_and_output_weights"),
    }


def build_grids(config: Any) -> None:
    """Validate and connect the modules' layouts as Bridge's setup would, for `mimo.reading`."""
    from megatron.core.pipeline_parallel import multimodule_communicator as pipelines

    if not dist.is_initialized():
        # The script may join its ranks only if it sees a GPU.
        dist.init_process_group()
    config.model.finalize()
    infra = config.model.build_infra()
    language, _ = language_parts(config)
    if hasattr(language, "finalize"):
        language.finalize()
    pipelines.MultiModulePipelineCommunicator(infra.module_to_grid_map, infra.topology, language)


def can_resume(build_iterators: Callable[..., Any] | None) -> bool:
    """Return whether Bridge accepts a script's `build_data_iterators_fn` after the first step."""
    if build_iterators is None:
        return True
    parameters = inspect.signature(build_iterators).parameters.values()
    return any(it.name == "train_state" or it.kind is it.VAR_KEYWORD for it in parameters)
