"""Finds the saved arguments of a fork, which may make its model differ from the exported one."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, NamedTuple

from everstep.elastic.checkpoint.last_load import read_last_load
from everstep.elastic.run_files.flag_texts import megatrons_flags
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.trainer.script.code_archive import read_archive
from everstep.trainer.tools.weights.flag_defaults import FlagDefaults
from everstep.trainer.tools.weights.hf_config import MODEL_FIELDS
from everstep.trainer.tools.weights.megatron_model import saved_arguments

_NO_FLAGS: Final = """
    batch_parallel_size consumed_train_bins consumed_train_samples consumed_valid_samples
    cpu_offloading curr_iteration data_parallel_size do_test do_train do_valid
    expert_gtp_weight_remat_size grpo_samples_per_iteration gtp_remat_num_sequence_shards
    gtp_weight_remat_size hash_moe_vocab_size iteration model_type modelopt_enabled
    num_floating_point_operations_so_far override_ckpt_iteration params_dtype rank
    rl_enforce_generation_order skipped_train_samples transformer_pipeline_model_parallel_size
    use_dist_ckpt use_layer_wise_distributed_optimizer variable_seq_lengths
    virtual_pipeline_model_parallel_size world_size
"""
"""What Megatron itself adds to the arguments."""
_UNRELEASED_DEFAULTS: Final = {
    **dict.fromkeys(("bind_to_gpu_numa_node", "dsa_compact_indexer_workspace_sharing"), True),
    **dict.fromkeys(("global_cp_layout", "linear_attention_cp_layout"), "auto"),
    "attn_res_impl": "fla",
    "dsa_indexer_precision": "bf16",
    "fsdp_buffer_count": 2,
    "gated_attention_proj_granularity": "elementwise",
    "gdp_backend": "cudnn",
    "gdp_batch_invariant_block_size": 16,
    "gdp_checkpoint_every_n_tokens": 192,
    "gtp_storage_placement": "row_shard",
    "inference_dynamic_batching_dsa_backend": "triton",
    "inference_flashinfer_backend": "trtllm",
    "main_params_rounding": "nearest",
    "main_params_rounding_seed": 0,
    "moe_router_qb_bias_space": "score",
    "moe_router_qb_logit_initial_bound": 16.0,
    "mtp_loss_type": "cross_entropy",
    "muon_h_eps": 1e-15,
    "situ_glu_beta1": 4.0,
    "situ_glu_beta2": 25.0,
    "strict_runtime_validation_frequency": "always",
}
"""The defaults on NVIDIA's `main` and `dev`, for a checkpoint whose Megatron is not at hand. If one
is missing here, the export asks for that Megatron."""
_NOT_OF_MODEL: Final = re.compile(
    r"_.*|(wandb|mlflow|comet|tensorboard|log(?!_n_)|profile|save|ckpt|checkpoint|exit|eval|lr"
    r"|data|dataset|dataloader|tokenizer)_.+|.+_(dir|directory|workers|timeout|port|url|lr)"
    # pretrain_gpt.py has these flags wherever ModelOpt is installed.
    r"|finetune_(data|hf)_.+|export_(model_type|real_quant_cfg|te_mcore_model|kd_.+)"
)


class UnknownFlags(NamedTuple):
    """The set flags of a checkpoint that no release of Megatron has, and that may matter."""

    chosen: dict[str, Any]
    """Those that are not known to have their defaults, with their values."""
    undeclared: list[str]
    """Those among them that no source at hand declares."""
    left_alone: list[str]
    """Those that have their defaults."""


def unknown_flags(checkpoint: Path) -> UnknownFlags:
    """Judge a checkpoint's flags by the code of its job. Raises ValueError or OSError."""
    arguments = saved_arguments(checkpoint)
    verdicts: dict[str, bool | None] = dict.fromkeys(_unknown_names(arguments))
    sources = _sources(checkpoint)
    while (names := [it for it in verdicts if verdicts[it] is None]) and (
        (files := next(sources, None)) is not None
    ):
        defaults = FlagDefaults(files)
        verdicts |= {name: defaults.is_default(name, arguments) for name in names}
    for name in verdicts.keys() & _UNRELEASED_DEFAULTS:
        if verdicts[name] is None and arguments[name] == _UNRELEASED_DEFAULTS[name]:
            verdicts[name] = True
    flags = {name: f"--{name.replace('_', '-')}" for name in verdicts}
    return UnknownFlags(
        chosen={flags[it]: arguments[it] for it in verdicts if not verdicts[it]},
        undeclared=[flags[it] for it in verdicts if verdicts[it] is None],
        left_alone=[flags[it] for it in verdicts if verdicts[it]],
    )


def _sources(checkpoint: Path) -> Iterator[dict[str, str]]:
    """Yield the files of each program that may have saved a checkpoint, the likeliest first."""
    save = checkpoint.parent
    # The first is where a run is by default, also after its --save was moved.
    run_dirs = [save / "run"]
    with suppress(OSError):
        if (load := read_last_load(str(save))) and load.run_dir:
            run_dirs.append(Path(load.run_dir))
    for run_dir in dict.fromkeys(run_dirs):
        with suppress(OSError):
            code = read_archive(run_dir / CODE_FILE)
            # The other files, such as a checkout's examples, have flags that the job never had.
            used = code.files.keys() & {code.entry, *code.imported.values()}
            yield {path: code.files[path].decode(errors="replace") for path in used}
    spec = find_spec("megatron")
    installed = (spec and spec.submodule_search_locations) or ()
    for package in dict.fromkeys(Path(it).absolute() for it in ("megatron", *installed)):
        with suppress(OSError):
            yield {str(it): it.read_text(errors="replace") for it in package.rglob("*.py")}


def _unknown_names(arguments: Mapping[str, Any]) -> list[str]:
    known = megatrons_flags().union(_NO_FLAGS.split(), MODEL_FIELDS)
    return [
        name
        for name, value in sorted(arguments.items())
        if name not in known and not _NOT_OF_MODEL.fullmatch(name) and not _is_unset(value)
    ]


def _is_unset(value: object) -> bool:
    # A number is a choice even if it is 0.
    return value is None or (isinstance(value, bool | str | list | tuple) and not value)
