"""Measure the CPU time of the commands that a user waits for, on a small and on a large input.

    python -m benchmarks.commands [--only TEXT] [--folder DIR]

The runs are those of `benchmarks.age`, with a line of Megatron's log for each iteration. A command
that is "first" finds no cache, as after an upgrade. The models are Llamas with random weights, and
the large one has the shape of Llama 3.2 1B. The inputs take 9 GB. Commands that wait for a job, or
that start jobs, are left to `benchmarks.launch` and `benchmarks.recovery`.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import resource
import shutil
import subprocess
import sys
from array import array
from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from rich.console import Console

from benchmarks import age
from benchmarks.lib.common import ROOT, run_main
from benchmarks.lib.samples import results_table
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.run_files.lines import read_journal, read_lines
from everstep.elastic.run_files.run_dir import STEPS
from everstep.elastic.run_files.script_output import STARTS, TRAINS, mark_of
from everstep.trainer.tools.selftest.commands import RunError, progress, scratch_folder
from everstep.trainer.views.log_sources import member_named


class Size(NamedTuple):
    """The inputs of one column."""

    name: str
    iterations: int
    job: str
    text_bytes: int
    layers: int
    hidden: int
    vocabulary: int


SIZES = (
    Size("small", age.LAUNCH_ITERATIONS, "llama-3.1-8b.yaml", 1_000_000, 2, 128, 8192),
    Size("large", 500_000, "llama-3.1-405b.yaml", 50_000_000, 16, 2048, 128_256),
)
COMMANDS = {
    "--help": "--help",
    "config": "config --all",
    "status, first": "status {run}",
    "status": "status {run}",
    "status --since": "status {run} --since 7d",
    "report": "report {run} --output {out}",
    "logs": "logs {run}",
    "logs --error": "logs {run} --error",
    "compare two runs": "compare {run} {run}",
    "compare with a log": "compare {run} {run}/torchrun.log",
    "slurm": "slurm {job}",
    "plan": "plan {job} --fail 0.0",
    "plan --lose": "plan {job} --lose 8",
    "simulate": "simulate {job}",
    "data build": "data build {text}/text.jsonl --out {out}/set --tokenizer hf:{text}",
    "import of a model": "checkpoint export hf:{model} {out} --to torch_dist",
    "export of a model": "checkpoint export {checkpoint} {out} --to hf",
    "checkpoint ls": "checkpoint ls {checkpoint}",
    "checkpoint verify": "checkpoint verify {checkpoint}",
    "sample": "sample {checkpoint} everstep --tokens 16",
}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure what everstep's commands cost.")
    parser.add_argument("--only", action="append", help="Time the rows that contain this text.")
    parser.add_argument("--folder", type=Path, help="Keep the inputs here, and use them again.")
    options = parser.parse_args()
    table = results_table("CPU seconds", *(size.name for size in SIZES))
    with ExitStack() as stack:
        folder = options.folder or stack.enter_context(scratch_folder())
        for name in COMMANDS:
            if any(text in name for text in options.only or [""]):
                cells = [f"{measure(name, size, folder / size.name):.1f}" for size in SIZES]
                progress(f"{name}: {', '.join(cells)}")
                table.add_row(name, *cells)
    Console().print(table)


def measure(name: str, size: Size, folder: Path) -> float:
    """Return the CPU seconds of one of the `COMMANDS`, whose inputs are made in `folder`."""
    line = COMMANDS[name]
    paths = {it: _made(it, size, folder) for it in _WRITERS if f"{{{it}}}" in line}
    for cache in paths["run"].glob("*.cache") if name.endswith("first") else ():
        cache.unlink()
    with scratch_folder() as scratch:
        paths |= {"job": ROOT / "configs" / size.job, "out": scratch / "out"}
        return _everstep(*(word.format(**paths) for word in line.split()))


def _everstep(*words: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, "-m", "everstep", *words]
    # On a busy machine, torch's threads would spin for longer than they compute.
    variables = os.environ | {"OMP_WAIT_POLICY": "PASSIVE"}
    ended = subprocess.run(
        command, env=variables, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=False
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    # The status of a run that has stopped asks for action.
    if ended.returncode not in ((0, 1, 3) if words[0] == "status" else (0,)):
        raise RunError(f"{' '.join(words)} exited with {ended.returncode}: {ended.stderr.decode()}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _made(name: str, size: Size, folder: Path) -> Path:
    path = folder / name
    done = path.with_suffix(".done")
    if not done.exists():
        progress(f"writing the {size.name} {name}")
        shutil.rmtree(path, ignore_errors=True)
        folder.mkdir(parents=True, exist_ok=True)
        _WRITERS[name](path, size)
        done.touch()
    return path


def _write_run(run_dir: Path, size: Size) -> None:
    age.write_run(run_dir, size.iterations)
    shutil.copy(age.STORED_SETTINGS, run_dir)
    printed: dict[int, list[str]] = {}
    for _, line in read_lines(run_dir / STEPS, dict):
        iteration = line["step"] + 1
        printed.setdefault(line["generation"], []).append(
            f" [{datetime.fromtimestamp(line['at']):%F %T.%f}] iteration {iteration:8}/"
            f"{size.iterations:8} | consumed samples: {iteration * line['samples']:12} | elapsed "
            "time per iteration (ms): 3000.0 | learning rate: 1.500000E-04 | global batch size: "
            f"{line['samples']:5} | lm loss: {_in_float32(line['loss']):.6E} | loss scale: 1.0 | "
            f"grad norm: {line['grad_norm']:.3f} | number of skipped iterations:   0 | number of "
            "nan iterations:   0 |\n"
        )
    with (run_dir / "torchrun.log").open("w") as log:
        log.writelines(line for lines in printed.values() for line in lines)
    slots: dict[str, str | None] = {}
    for plan in (entry for entry in read_journal(run_dir) if isinstance(entry, PlanEntry)):
        slots |= plan.slots
        workers = list(slots.values())
        for rank in 0, len(workers) - 1:
            member = member_named(workers[rank] or "")
            assert member is not None, "The history has no vacant slots."
            with (run_dir / "logs" / member.log_name).open("a") as log:
                log.writelines(f"{mark_of(rank, plan.generation, it)}\n" for it in (STARTS, TRAINS))
                log.writelines(printed.get(plan.generation, ()) if rank else ())


def _in_float32(value: float) -> float:
    return array("f", [value])[0]


def _write_text(folder: Path, size: Size) -> None:
    """Write documents from the lines of Python's own source, and a tokenizer for them."""
    from tokenizers.implementations.byte_level_bpe import ByteLevelBPETokenizer

    sources = sorted(Path(os.__file__).parent.glob("*.py"))
    lines = [line for path in sources for line in path.read_text().splitlines(keepends=True)]
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(iter(lines), vocab_size=8000, show_progress=False)
    folder.mkdir()
    tokenizer.save(str(folder / "tokenizer.json"))
    drawn = random.Random(0)
    with (folder / "text.jsonl").open("w") as file:
        while file.tell() < size.text_bytes:
            first = drawn.randrange(len(lines))
            text = "".join(lines[first : first + drawn.randrange(1, 200)])
            file.write(json.dumps({"text": text}) + "\n")


def _write_model(folder: Path, size: Size) -> None:
    import torch
    import transformers

    heads = size.hidden // 64
    config = transformers.AutoConfig.for_model(
        "llama",
        num_hidden_layers=size.layers,
        hidden_size=size.hidden,
        intermediate_size=4 * size.hidden,
        num_attention_heads=heads,
        num_key_value_heads=max(1, heads // 4),
        vocab_size=size.vocabulary,
        tie_word_embeddings=True,
    )
    transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(
        folder
    )
    shutil.copy(_made("text", size, folder.parent) / "tokenizer.json", folder)


def _write_checkpoint(folder: Path, size: Size) -> None:
    model = _made("model", size, folder.parent)
    _everstep("checkpoint", "export", f"hf:{model}", str(folder), "--to", "torch_dist")


_WRITERS: dict[str, Callable[[Path, Size], None]] = {
    "run": _write_run,
    "text": _write_text,
    "model": _write_model,
    "checkpoint": _write_checkpoint,
}

if __name__ == "__main__":
    run_main(main)
