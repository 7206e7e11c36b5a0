"""Converts a checkpoint of the frozen loop to one that Megatron's --load continues from.

The result has the iteration, the consumed samples, float32 weights, Adam's moments, the schedule's
position and the loss scale, in 12 bytes per parameter. It needs neither the run's script nor its
data. Tensors that were frozen start with moments of zero, and batches that a rollback left out can
return.

The flags are those of the training stage that the run had reached. If the run was a Megatron
command, they have no architecture, batch size or schedule lengths, and go after that command. They
ask for the distributed optimizer, without which Transformer Engine's Adam cannot load the
checkpoint. The frozen loop took the mean loss over all tokens of a batch, while Megatron takes it
over each microbatch unless it has --calculate-per-token-loss.

Megatron-LM lacks the layers of Gemma 3, OLMo 2 and 3 and MiniMax-M2, and the tensors of the hybrids
Nemotron-H, Qwen3-Next and Qwen3.5 cannot be mapped to its own. These get no flags.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from argparse import Namespace
from collections.abc import Iterator, Mapping
from math import prod
from pathlib import Path
from typing import Any, Final

import torch
import yaml

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.config.manual import MANUAL
from everstep.trainer.tools.migration.locations import checkpoint_of, run_of
from everstep.trainer.tools.migration.manifest import StateKind, read_manifest
from everstep.trainer.tools.migration.model import fields_of, is_built_by_code
from everstep.trainer.tools.migration.tensors import StoredTensors, megatron_name, megatron_shape
from everstep.trainer.tools.migration.training import DISTRIBUTED, Training
from everstep.trainer.tools.weights.megatron_flags import FLAGS, flags_of, why_not_megatron
from everstep.trainer.tools.weights.new_folder import check_new, progress, whole_or_absent
from everstep.trainer.tools.weights.torch_dist import VERSION, TorchDistWriter

EXPERT_PARALLEL: Final = "expert_parallel"
"""The directory in an export that --load needs under expert parallelism."""
_PREFIXES: Final = {
    # The distributed optimizer calls the master weights `param`, and the other one `fp32_param`.
    StateKind.MASTER: ("", "optimizer.state.param.", "optimizer.state.fp32_param."),
    StateKind.FIRST_MOMENT: ("optimizer.state.exp_avg.",),
    StateKind.SECOND_MOMENT: ("optimizer.state.exp_avg_sq.",),
}
_LAYOUT: Final = {
    "distrib_optim_sharding_type": "fully_reshardable",
    "singleton_local_shards": False,
    "chained_optim_avoid_prefix": True,
}
_POSITIONS: Final = "embedding.position_embeddings.weight"
_UNRECORDED: Final = (
    "WARNING: The layer spec of this model was not recorded. Megatron-LM's flags and --to hf give "
    "the same model only if that spec had no custom modules."
)


def export(where: str | Path, out: Path, step: int | None = None) -> None:
    """Write the checkpoint of `step`, or the newest one, into the new directory `out`.

    `where` is a run directory, a location or a checkpoint. Raises ValueError or OSError.
    """
    check_new(out)
    source = checkpoint_of(where, step)
    print(f"Reading {source}", file=sys.stderr)
    manifest = read_manifest(source)
    stored = StoredTensors(source, manifest)
    # Megatron's balancing losses need no counts of the step before.
    tensors = [tensor for tensor in manifest.tensors if not tensor.name.endswith("expert_shares")]
    shapes = {megatron_name(tensor): megatron_shape(tensor) for tensor in tensors}
    training = Training(manifest)
    fields = fields_of(manifest.settings, shapes) | _of_stage(manifest.settings, training)
    by_code = is_built_by_code(manifest.settings)
    modules = _custom_modules(run_of(where)) if by_code else []
    why_not = _why_not_loadable(fields, shapes, by_code)
    positions = shapes.get(_POSITIONS, (training.train["seq_length"],))[0]
    size = sum(map(prod, shapes.values())) * len(StateKind) * 4
    with whole_or_absent(out, size) as folder:
        name = f"iter_{training.iteration:07}"
        writer = TorchDistWriter(folder / name, None if why_not else fields, shapes)
        for tensor in progress(tensors):
            rows = fields["vocab_size"] if tensor.axis == "vocab_row" else None
            for kind, prefixes in _PREFIXES.items():
                values = stored.read(tensor, kind)
                # torch would save all the rows of a view.
                values = values[:rows].clone() if rows else values
                writer.add(megatron_name(tensor), values, prefixes)
        common = _common(training, fields, positions, _data_paths(manifest.settings))
        writer.finish(common)
        description = _run_config(fields, modules, training, positions)
        (folder / name / "run_config.yaml").write_text(description)
        if why_not:
            notes = [
                f"WARNING: Megatron-LM cannot load this model, because {why_not}. Its tensors keep "
                "their own names, under which torch.distributed.checkpoint reads them. Only "
                "everstep 0.9.0 can export it --to hf "
                f"({MANUAL}/run-directory.md#migrate-a-run-of-the-frozen-loop)."
            ]
        else:
            # Only Megatron Bridge's models have a seq_length, among many fields without flags.
            has_own_code = bool(modules) or training.counts_samples or "seq_length" in fields
            if by_code and (has_own_code or why_not_megatron(fields, shapes)):
                lines: list[str] = []
                notes = [f"{FLAGS} does not describe the model. Build it with your code and flags."]
            else:
                lines, notes = _model_flags(fields, positions)
            if modules is None:
                notes.append(_UNRECORDED)
            (folder / FLAGS).write_text("".join(f"{line}\n" for line in lines + training.flags()))
            notes += _how_to_continue(out, training)
        if fields.get("num_moe_experts") and not why_not:
            experts = training.optimizer_of_experts(fields["add_bias_linear"])
            chained = {"optimizer": {0: training.optimizer(), 1: experts}}
            _write_for_experts(folder / name, common | chained)
            notes.append(f"With expert parallelism, use --load {out / EXPERT_PARALLEL} instead.")
    print("\n".join(notes), file=sys.stderr)
    print(f"Wrote {out} at iteration {training.iteration}, after {training.samples:,} samples.")


def _of_stage(settings: Mapping[str, Any], training: Training) -> dict[str, Any]:
    """Return the fields that a training stage or an update has changed."""
    trained = settings.get("stages", {}).get("trained", {})
    base = training.train.get("rotary_base")
    if not is_built_by_code(settings) and "model.megatron.rotary_base" not in settings:
        base = base or trained.get("model.rotary_base")
    return {"rotary_base": base} if base else {}


def _why_not_loadable(
    fields: Mapping[str, Any], names: Mapping[str, object], by_code: bool
) -> str | None:
    if fields.get("hybrid_layer_pattern") or any("#" in name for name in names):
        return "everstep does not know Megatron's keys for hybrid models"
    # Code builds the same modules in Megatron, whatever their tensors are called.
    return why_not_megatron(fields, () if by_code else names)


def _custom_modules(run: Path | None) -> list[str] | None:
    """Return the model's modules that are not Megatron's, or None if they were not recorded."""
    if run is None:
        return None
    try:
        modules: list[str] | None = json.loads((run / "model.json").read_bytes()).get("own_modules")
    except (FileNotFoundError, ValueError):
        return None
    return modules


def _model_flags(fields: Mapping[str, Any], positions: int) -> tuple[list[str], list[str]]:
    """Return the flags that build the model, and what the user must know about them."""
    flags = flags_of(fields, positions)
    if flags.lacking:
        return [], [
            f"WARNING: {FLAGS} does not describe the model, because Megatron-LM has no flags for "
            f"{', '.join(flags.lacking)}. Build it in your own script, or with Megatron Bridge."
        ]
    notes = []
    if flags.recent:
        notes.append(f"WARNING: Use Megatron-LM 0.21 or newer, for {' and '.join(flags.recent)}.")
    return flags.lines, notes


def _how_to_continue(out: Path, training: Training) -> Iterator[str]:
    yield (
        "The order of the data cannot be kept. Megatron skips as many samples of its own order, "
        "so some may come again and others never."
    )
    if lost := ", ".join(training.not_kept()):
        yield f"WARNING: Megatron continues without {lost}."
    yield f"To continue, put $(cat {out / FLAGS}) --load {out} after your Megatron script's flags."
    yield f"Without Transformer Engine and Apex, remove {DISTRIBUTED} from that file."


def _data_paths(settings: Mapping[str, Any]) -> list[str]:
    """Return the prefixes of the run's data sets, whose records name their tokenizer."""
    trained = settings.get("stages", {}).get("trained", {})
    paths = [trained.get("data.path"), *(part["path"] for part in trained.get("data.blend", ()))]
    return [path for path in paths if path and trained["data.kind"] == "megatron"]


def _common(
    training: Training, fields: Mapping[str, Any], positions: int, data: list[str]
) -> dict[str, Any]:
    """Return what a Megatron checkpoint has besides tensors."""
    arguments = Namespace(
        consumed_train_samples=training.samples,
        no_save_rng=True,
        # Megatron compares these with its flags, and the last three only if it has --vocab-file.
        **{name: fields[name] for name in ("num_layers", "hidden_size", "num_attention_heads")},
        global_batch_size=training.train["global_batch_size"],
        max_position_embeddings=positions,
        make_vocab_size_divisible_by=128,
        tokenizer_type="GPT2BPETokenizer",
        data_path=data,
    )
    return {
        "iteration": training.iteration,
        "args": arguments,
        "optimizer": training.optimizer(),
        "opt_param_scheduler": training.scheduler(),
        "content_metadata": _LAYOUT,
    }


def _write_for_experts(iteration: Path, common: Mapping[str, Any]) -> None:
    """Add a second checkpoint with the same tensors, whose other state is `common`.

    Under expert parallelism Megatron has two optimizers, and no state suits both one and two.
    """
    second = iteration.with_name(EXPERT_PARALLEL) / iteration.name
    second.mkdir(parents=True)
    torch.save({"checkpoint_version": VERSION, **common}, second / "common.pt")
    shutil.copyfile(iteration.with_name(TRACKER), second.with_name(TRACKER))
    for file in iteration.iterdir():
        if file.name != "common.pt":
            try:
                os.link(file, second / file.name)
            except OSError:
                # Mounted buckets have no hard links.
                shutil.copyfile(file, second / file.name)


def _run_config(
    fields: Mapping[str, Any], modules: list[str] | None, training: Training, positions: int
) -> str:
    """Return the model's description, which `export --to hf` and `sample` read."""
    dtype = training.train["dtype"]
    job = {"seq_length": positions, "bf16": dtype == "bfloat16", "fp16": dtype == "float16"}
    if modules:
        # No config.json can describe them, so --to hf must refuse the model.
        job["spec"] = ", ".join(modules)
    # This overrides the arguments' tokenizer_type, which is there only to pass Megatron's check.
    return yaml.safe_dump({"model": {**fields, **job, "tokenizer_type": ""}})
