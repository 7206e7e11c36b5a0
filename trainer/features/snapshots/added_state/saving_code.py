"""Tells whether the saving code is known to add nothing to a checkpoint. This module is pure.

A version number cannot tell, since forks keep it and `main` changes daily. The calls in the code
can: state leaves the process only through a call, and NVIDIA's code makes few kinds of them. A call
that is not among these only costs the job one early save, so the lists may be incomplete.
"""

from __future__ import annotations

import ast
import builtins
import math
import re
from collections.abc import Callable, Iterator
from typing import Final

_MAY_CARRY_STATE: Final = re.compile(
    r"(\w+_)?(save|open|export|update)(_\w+)?|(sharded_)?state_dict"
)
_CARRYING: Final = {
    "_build_auto_bridge_for_save": "kwargs.update()",
    "_generate_model_state_dict": """
        model.sharded_state_dict() model.state_dict_for_save_checkpoint()""",
    "_get_start_time_from_progress_log": "maybe_msc.open(progress_log_filename)",
    "_save_hf_adapter_weights": "bridge.save_hf_adapter(model)",
    "_save_hf_weights": """
        bridge.export_hf_weights(model) hf_pretrained.save_artifacts(iter_dir)
        state_source.save_generator(raw_generator)""",
    "generate_state_dict": """
        model.sharded_state_dict() model.state_dict_for_save_checkpoint()
        opt_param_scheduler.state_dict() optim_sd_kwargs.update(_build_sharded_state_dict_metadata)
        optimizer.sharded_state_dict(state_dict) optimizer.state_dict()
        state_dict.update(_generate_model_state_dict)""",
    "get_save_and_finalize_callbacks": "save_state_dict_async_finalize()",
    "get_start_time_from_progress_log": """
        maybe_msc.open(progress_log_filename) open(progress_log_filename)
        open_file(progress_log_filename)""",
    "maybe_save_dataloader_state": "iterable.save_state() torch.save(dataloader_save_dict)",
    "save": "save_checkpoint(iteration)",
    "save_checkpoint": """
        checkpoint.save() checkpoint_train_state.state_dict()
        ft_integration.checkpoint_save_section()
        checkpointing_context.save(state_dict_for_save) dist_checkpointing.save(state_dict)
        maybe_msc.open(tracker_filename) msc.open(tracker_filename) open(tracker_filename)
        open_file(tracker_filename) optimizer.save_parameter_state(optim_checkpoint_name)
        optimizer.save_state_dict_to_file(optim_checkpoint_name)
        prepare_glu_checkpoint_for_save(state_dict) rerun_state_machine.state_dict()
        save_modelopt_state(model) save_sharded_modelopt_state(model)
        save_state_dict_async_plan(state_dict) save_tokenizer_assets(tokenizer_instance)
        schedule_async_save(async_logits_request) schedule_async_save(async_save_request)
        torch.save(state_dict) torch.save(train_state_dict) train_state.state_dict()""",
    "save_checkpoint_and_time": """
        checkpoint_manager.save(CheckpointSaveContext) ft_integration.checkpoint_save_section()
        get_checkpoint_manager.save(CheckpointSaveContext) save_checkpoint(iteration)""",
    "save_fsdp_dtensor_checkpoint": "checkpoint.save()",
    "save_tokenizer_assets": """
        _tokenizer.save_pretrained(tmp_dir) _tokenizer.save_pretrained(tokenizer_dir) msc.open(str)
        open(source_path) open(src_path) tokenizer.save_pretrained(tmp_dir)
        tokenizer.save_pretrained(tokenizer_dir)""",
}
"""NVIDIA's calls with such names, by caller. Each has its object and its first argument."""
_OTHERS: Final = """
    AsyncRequest CallbackContext CheckpointSaveContext DefaultSavePlanner FileSystemWriter
    FileSystemWriterAsync FullyParallelSaveStrategyWrapper LocalNonpersistentObject
    MultiStorageFileSystemWriter NVRxAsyncRequest Path Process ShardedObject TemporaryDirectory
    Thread TorchDistSaveShardedStrategy __create_chunk_list__ _clean_metadata_for_serialization
    _default_config_from_args _deinterleave_glu_tensor _disable_gc _interleave_glu_tensor
    _set_process_qos adapter_key_filter add_finalize_fn all_gather_object append_to_progress_log
    async_request_cls attach barrier cat classify_glu_fc1 collect contiguous copy2 cpu debug
    deepcopy delete dequantize detach dict_list_map_inplace dirname disable_forward_pre_hook elapsed
    empty_cache enable_forward_pre_hook end ensure_directory_exists error exists file_exists fire
    format_exc free_overlap_buffers from_hf_pretrained from_local from_state_dict
    gather_uneven_dtensor_to_full_tensor getstate glob handler import_package info isEnabledFor
    isdir isfile islink item key_filter listdir log makedirs maybe_compact_rollout_bank
    memory_efficient_precision_aware_optimizer_state_checkpointing mkdir mpu_rank_fn mpu_size_fn
    normalize_callbacks now numel numpy on_checkpointing_end on_checkpointing_start on_saved partial
    pause peft_checkpoint_kwargs prepare_model_params_for_param_sync
    preprocess_state_dict_for_uneven_dtensor
    project_checkpoint_policy rank read report_memory resolve resume rglob rmtree
    safe_get_world_size schedule_async_request set_attribute set_span_in_context
    set_virtual_pipeline_model_parallel_rank signature size start start_param_sync start_span stop
    strftime stride strptime take_pending_data tensor time timers to_dict to_yaml tobytes
    total_seconds track_e2e_metrics trigger unlink unwrap_model validate_glu_checkpoint_backend
    warning write
"""
"""The names of NVIDIA's other calls, apart from Python's own and those that look harmless."""
_HARMLESS: Final = re.compile(
    r"_?(get|is|has|should|uses|print|log|warn|otel|handle|on_save_checkpoint)_\w+"
)
_OF_PYTHON: Final = {name for kind in (builtins, math, str, list, dict, set) for name in dir(kind)}
_KNOWN: Final = {*_OTHERS.split(), *_OF_PYTHON}


def unknown_calls(name: str, source_of: Callable[[str], list[ast.AST] | None]) -> list[str]:
    """Return the calls that NVIDIA's code does not make, in a function and those that it uses.

    `source_of` returns the code of a function in the same module, or None for any other name. If it
    returns no code, the function itself is unknown.
    """
    unknown = set()
    pending = [name]
    followed = {name}
    while pending:
        function = pending.pop()
        nodes = [node for statement in source_of(function) or () for node in ast.walk(statement)]
        if not nodes:
            unknown.add(function)
        names = {node.id for node in nodes if isinstance(node, ast.Name)}
        helpers = {it for it in names - followed if source_of(it) is not None}
        pending += helpers
        followed |= helpers
        own = followed | {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
        for callee, arguments in _calls(nodes):
            is_own = isinstance(callee, ast.Name) and callee.id in own
            if not (is_own or _is_known(callee, arguments, function)):
                unknown.add(ast.unparse(callee))
    return sorted(unknown)


def _calls(nodes: list[ast.AST]) -> Iterator[tuple[ast.expr, list[ast.expr]]]:
    """Yield each function with its arguments, including those that are called later."""
    for node in nodes:
        if isinstance(node, ast.Call):
            yield node.func, node.args
            if _name_of(node.func) in ("partial", "add_finalize_fn") and node.args:
                yield node.args[0], node.args[1:]
        elif isinstance(node, ast.keyword) and node.arg == "target":
            yield node.value, []


def _is_known(callee: ast.expr, arguments: list[ast.expr], caller: str) -> bool:
    name = "" if isinstance(callee, ast.Call) else _name_of(callee)
    if _HARMLESS.fullmatch(name):
        return True
    if not _MAY_CARRY_STATE.fullmatch(name):
        return name in _KNOWN
    owner = f"{_name_of(callee.value)}." if isinstance(callee, ast.Attribute) else ""
    first = _name_of(arguments[0]) if arguments else ""
    return f"{owner}{name}({first})" in _CARRYING.get(caller, "").split()


def _name_of(node: ast.expr) -> str:
    """Return the last name in an expression such as `a.b[0]` or `a.b()`, or "" if it has none."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return name
        case ast.Subscript(inner) | ast.Call(inner):
            return _name_of(inner)
    return ""
