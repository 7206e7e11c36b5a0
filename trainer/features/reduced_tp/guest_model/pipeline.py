"""Gives a guest fewer pipeline stages than the script's flags ask for.

The pipeline must therefore come from Megatron's arguments or Bridge's config. A guest always
spreads the layers evenly, and has virtual stages only if the job does.
"""

from __future__ import annotations

from argparse import Namespace
from itertools import islice
from typing import Any, Final

from everstep.ntp.padded.pipelines import layers_of_virtual_stages
from everstep.trainer.hooks.layer_patterns import pattern_of, transformer_layers

_OTHER_LAYOUTS: Final[dict[str, Any]] = {
    "num_layers_per_virtual_pipeline_stage": None,
    "num_virtual_stages_per_pipeline_rank": None,
    "decoder_first_pipeline_num_layers": None,
    "decoder_last_pipeline_num_layers": None,
    "account_for_embedding_in_pipeline_split": False,
    "account_for_loss_in_pipeline_split": False,
    # Only in Bridge.
    "num_layers_in_first_pipeline_stage": None,
    "num_layers_in_last_pipeline_stage": None,
    "mtp_standalone": False,
}


def pipeline_flags(args: Namespace, stages: int, chunks: int) -> dict[str, Any]:
    """Return what replaces the validated `args` for `stages` with `chunks` virtual stages each."""
    is_interleaved = chunks > 1
    flags = _OTHER_LAYOUTS | {
        "pipeline_model_parallel_size": stages,
        "transformer_pipeline_model_parallel_size": stages,
        "virtual_pipeline_model_parallel_size": chunks if is_interleaved else None,
        "pipeline_model_parallel_layout": None,
        "microbatch_group_size_per_vp_stage": stages,
        # Two interleaved stages need the overlap, and the other schedules refuse it.
        "overlap_p2p_comm": is_interleaved,
        "batch_p2p_comm": not is_interleaved,
        "overlap_p2p_comm_warmup_flush": False,
    }
    if pattern := pattern_of(args):
        flags["hybrid_layer_pattern"] = _pattern(pattern, stages, chunks)
    elif stages > 1:
        flags["pipeline_model_parallel_layout"] = _layout(args, stages, chunks)
    return {name: value for name, value in flags.items() if name in args}


def _pattern(pattern: str, stages: int, chunks: int) -> str:
    decoder, slash, predicting = pattern.partition("/")
    predictions = len(transformer_layers(predicting))
    divided = _divided(transformer_layers(decoder), predictions, stages, chunks)
    if "||" in divided:
        # Before 0.21, a HybridStack does not provide for an empty stage between two others.
        divided = _divided(list(decoder.replace("|", "")), 0, stages, chunks)
    return divided + slash + predicting


def _layout(args: Namespace, stages: int, chunks: int) -> Any:
    from megatron.core.transformer.pipeline_parallel_layer_layout import PipelineParallelLayerLayout

    predictions = args.mtp_num_layers or 0
    decoder = _divided(["t"] * args.num_layers, predictions, stages, chunks)
    layout = f"E{decoder}{'m' * predictions}L"
    # Bridge has already turned its flags into a config, which has parsed the layout.
    return PipelineParallelLayerLayout(layout, stages) if "bridge" in args else layout


def _divided(layers: list[str], predictions: int, stages: int, chunks: int) -> str:
    """Put `|` between virtual stages. All layers of multi-token prediction follow in the last."""
    left = iter(layers)
    counts = layers_of_virtual_stages(len(layers) + predictions, stages, chunks)
    return "|".join("".join(islice(left, count)) for count in counts)
