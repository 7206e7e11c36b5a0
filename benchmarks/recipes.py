"""Count what everstep does for each of Megatron Bridge's performance recipes.

    python -m benchmarks.recipes [--configs FOLDER] [--match REGEX] [--csv FILE]

Every pretraining recipe goes through the reader and the planner of a dry run, as if on its own GPUs
and without spares. Nothing trains, and GPU memory is assumed to suffice.
Without Transformer Engine, it uses the tests' emulator and their Bridge (`make conda-setup`).

Recipes that fail Bridge's validation, mostly for lack of a data path or of kernels, are left out.
The counts below were made offline, with the Hugging Face configs of Llama 3, Qwen3-Next,
Nemotron 3 Super and 3.5 Lightning approximated from related ones.

Of 277 recipes of Bridge 0.8, 199 recover in place, and 154 continue without a spare.
"""

from __future__ import annotations

import argparse
import csv
import gc
import os
import re
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

import msgspec

from benchmarks.lib.common import run_main
from everstep.elastic.planning.forecast import outcome_of_loss
from everstep.elastic.protocol.plan import NoPlan
from everstep.ntp.common.without_triton import tolerate_missing_triton
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.hooks import preloading
from everstep.trainer.hooks.bridge.config import default_flags
from everstep.trainer.inspection import megatron_script
from everstep.trainer.inspection.copies import in_forked_children
from everstep.trainer.launch.reading.flags import job_settings
from everstep.trainer.model.job_shape import cluster_devices, job_shape
from everstep.trainer.tools.selftest.commands import progress, scratch_folder

FAMILIES = "llama", "deepseek", "qwen", "nemotronh", "gpt_oss", "kimi"
NAME = re.compile(r"\w+_pretrain_(?P<gpus>\d+)gpu_(?P<gpu>h100|g?b[23]00)_\w*config")
SCRIPT = """\
from megatron.bridge.training.pretrain import pretrain
from {recipe.__module__} import {recipe.__name__} as recipe

pretrain(recipe(), None)
"""


class Row(NamedTuple):
    """What a dry run says about a recipe."""

    recipe: str
    gpus: int
    why_not_in_place: str
    why_it_waits: str
    why_no_guest: str
    has_guest: bool
    throughput: float


def restart_on_emulator() -> None:
    """Start this command again, where it can import Bridge and Transformer Engine."""
    with import_module("tests.gpu.stock_megatron.bridge").with_bridge():
        added = import_module("tests.emulator.environment").variables(1, transformer_engine=True)
        # The reader forks, which a process that has used a GPU cannot do.
        os.execve(sys.executable, sys.orig_argv, os.environ | added | {"CUDA_VISIBLE_DEVICES": ""})


def recipes() -> dict[str, Any]:
    """Import Bridge, and return its recipes by name."""
    tolerate_missing_triton()
    # The recipes expect Apex, which nothing here calls.
    sys.modules.setdefault("fused_weight_gradient_mlp_cuda", ModuleType("apex"))
    import_module("megatron.bridge.training.pretrain")
    import_module("megatron.training.training")
    # Skip the __init__.py that imports the recipes of all other families, and their dependencies.
    package = find_spec("megatron.bridge.recipes")
    assert package is not None
    sys.modules[package.name] = module_from_spec(package)
    found: dict[str, Any] = {}
    for family in FAMILIES:
        found |= vars(import_module(f"megatron.bridge.perf_recipes.{family}"))
    return {name: it for name, it in found.items() if NAME.fullmatch(name) and "proxy" not in name}


def read(name: str, path: Path, _rank: int) -> RunConfig:
    """Return the job of a recipe's script. This changes the process."""
    parts = NAME.fullmatch(name)
    assert parts is not None
    gpus, kind = int(parts["gpus"]), parts["gpu"].upper()
    per_node = min(gpus, 4 if kind.startswith("GB") else 8)
    gpu = SimpleNamespace(
        name=f"NVIDIA {kind}",
        major=9 if kind == "H100" else 10,
        minor=3 if kind.endswith("300") else 0,
        total_memory=0,
        count=0,
    )
    script = Script(str(path), (), gpus)
    with (
        patch.object(megatron_script, "find_gpu", return_value=gpu),
        patch.object(preloading, "recorded_imports", partial(nullcontext, [])),
    ):
        flags = megatron_script.read(msgspec.json.encode((script, None, [])))
    cluster = {"nodes": gpus // per_node, "devices_per_node": per_node}
    config = RunConfig.model_validate(job_settings(script, flags) | {"cluster": cluster})
    if config.megatron.why_no_hooks:
        raise InputRefused(config.megatron.why_no_hooks)
    return config


def forecast(name: str, config: RunConfig) -> Row:
    """Plan the job without one of its GPUs."""
    devices = cluster_devices(config)
    row = partial(Row, name, len(devices), config.megatron.why_new_processes)
    outcome = outcome_of_loss(job_shape(config), devices, devices[:1])
    if isinstance(outcome, NoPlan):
        is_single = config.megatron.replicas_together == config.parallel.replicas
        why = (
            "it has one replica or EP group"
            if is_single
            else config.megatron.why_not.fewer_replicas
        )
        return row(why or outcome.reason, "", False, 0.0)
    return row("", outcome.why_no_guest, bool(outcome.guests), outcome.throughput)


def report(rows: list[Row]) -> None:
    """Print the counts of recipes, and the most common obstacles."""
    counts: dict[str, Callable[[Row], bool]] = {
        "Total": lambda _: True,
        "Recover in place": lambda row: not row.why_not_in_place,
        "Continue without a spare": lambda row: not row.why_it_waits,
        "Of these, with a guest": lambda row: row.has_guest,
    }
    large = [row for row in rows if row.gpus >= 256]
    print("| Recipes | All | 256 GPUs or more |\n| --- | --- | --- |")
    for title, holds in counts.items():
        print(f"| {title} | {sum(map(holds, rows))} | {sum(map(holds, large))} |")
    for field in "why_not_in_place", "why_it_waits", "why_no_guest":
        print(f"\n{field.replace('_', ' ').capitalize()}:")
        reasons = Counter(why for row in rows if (why := getattr(row, field)))
        for why, count in reasons.most_common(8):
            print(f"{count:5} {why}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--configs", default=".", help="a folder with OWNER/MODEL/config.json, to use offline"
    )
    parser.add_argument("--match", default="", help="read only the recipes whose names match")
    parser.add_argument("--csv", type=os.path.abspath, help="also write a row for each recipe")
    options = parser.parse_args()
    if find_spec("transformer_engine") is None:
        restart_on_emulator()
    progress("Importing Megatron Bridge")
    found, rows = recipes(), []
    # Spare each forked read this work.
    default_flags()
    gc.freeze()
    names = sorted(name for name in found if re.search(options.match, name))
    with scratch_folder() as folder:
        # transformers prefers a folder to the model of that name.
        os.chdir(options.configs)
        for number, name in enumerate(names, 1):
            progress(f"{number} of {len(names)}: {name}")
            (path := folder / "recipe.py").write_text(SCRIPT.format(recipe=found[name]))
            try:
                [config] = in_forked_children(1, partial(read, name, path))
            except InputRefused as error:
                print(f"{name} cannot be read here: {error}", file=sys.stderr)
            else:
                rows.append(forecast(name, config))
    print(f"{len(rows)} of {len(names)} recipes can be read here.\n")
    report(rows)
    if options.csv:
        with Path(options.csv).open("w", newline="") as file:
            csv.writer(file).writerows([Row._fields, *rows])


if __name__ == "__main__":
    run_main(main)
