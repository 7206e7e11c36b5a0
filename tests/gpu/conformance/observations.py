"""All that a user can observe after a start, as one flat mapping from (kind, name) to a value."""

import hashlib
import json
import os
import re
import sys
import warnings
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import torch
from torch.distributed import checkpoint

from tests.add_ons import add_on
from tests.gpu.stock_megatron.results import saved_tensors

LOGGED = (
    r" (iteration +\d+)/.* (consumed samples: +\d+) .* (learning rate: \S+) .* (lm loss: \S+)",
    r"(validation loss at iteration [\w ]+) \| (lm loss value: \S+)",
)
REPLACED = r"iteration (\d+) did not finish. The checkpoint of iteration (\d+) replaces it"
UNLOADABLE = "cannot be loaded"


def observe(exit_codes, job, records):
    """`records` are the folders of the starts so far. What is done again replaces the old."""
    seen = {("exit code", node): code for node, code in enumerate(exit_codes)}
    for record in records:
        seen |= _passes(record) | _log(record)
    trained = [number for kind, number in _passes(records[-1]) if kind == "samples"]
    seen["first iteration", ""] = min(trained, default=None)
    seen["last iteration", ""] = max(trained, default=None)
    seen |= Counter(("handler", name) for name in _lines(records[-1] / "handlers"))
    replaced = re.findall(REPLACED, "".join(map(output_of, records)))
    seen["substitutes", ""] = {int(lost): int(substitute) for lost, substitute in replaced}
    seen |= _files(job)
    for name in {name for record in records for name in _lines(record / "own-files")}:
        for part in name, *map(str, Path(name).parents[:-2]):
            seen.pop(("file", part), None)
            if seen.get(("checkpoint", part)) == UNLOADABLE and part.count("/") > 1:
                del seen["checkpoint", part]
        if (job / name).exists():
            seen["own file", name] = json.loads((job / name).read_text())
        warning = rf"iteration (\d+) may lack .*{re.escape(name)}"
        for iteration in re.findall(warning, "".join(map(output_of, records))):
            seen["lacks own file", int(iteration)] = True
    return seen


def _passes(record):
    seen = {}
    for is_training, iteration, sample, shard, weights in _lines(record / "passes"):
        prefix = "" if is_training else "evaluated "
        seen.setdefault((f"{prefix}samples", iteration), set()).add(sample)
        seen.setdefault((f"{prefix}weights", iteration), {})[shard] = weights
    for iteration, rank, state in _lines(record / "own-state"):
        seen.setdefault(("own state", iteration), {})[rank] = state
    return seen


def output_of(record):
    return "".join(path.read_text() for path in sorted(record.glob("node*.out")))


def journal_of(job):
    """Return the complete entries of everstep's journal, which may still be growing."""
    texts = (path.read_text() for path in job.glob("*/*/journal.jsonl"))
    return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]


def _log(record):
    output = output_of(record)
    found = (each for pattern in LOGGED for each in re.findall(pattern, output))
    return {("log", " ".join(name.split())): values for name, *values in found}


def _files(job):
    seen = {}
    for parent, folders, files in os.walk(job):
        for path in [Path(parent, each) for each in (*folders, *files)]:
            name = str(path.relative_to(job))
            if path.name == "__pycache__":
                folders.remove(path.name)
            elif name == "curves":
                folders.remove(name)
                seen |= _curves(path)
            elif re.fullmatch(r"iter_\d+", path.name) and path.is_dir():
                folders.remove(path.name)
                seen["checkpoint", name] = _load(path)
            elif path.name == "latest_checkpointed_iteration.txt":
                seen["tracker", name] = path.read_text().strip()
            elif path.name == "latest_train_state.pt":
                seen["tracker", name] = str(int(torch.load(path)["step"]))
            elif path.is_file():
                content = path.read_bytes()
                is_shown = len(content) < 100 or path.suffix == ".csv"
                seen["file", name] = content if is_shown else _digest(content)
            else:
                seen["file", name] = "a folder"
    return seen


def _curves(folder):
    """Return each iteration's losses in TensorBoard, the oldest first."""
    seen = {}
    with patch.object(sys, "path", [*sys.path, str(add_on("optional"))]):
        from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

        for path in sorted(folder.rglob("*tfevents*")):
            for event in LegacyEventFileLoader(str(path)).Load():
                for value in event.summary.value:
                    if value.tag == "lm loss":
                        seen.setdefault(("curve", event.step), []).append(value.simple_value)
    return seen


def _load(folder):
    """Return digests of the checkpoint's weights and optimizer state."""
    try:
        if loaders := sorted(folder.glob("mp_rank_*/train_dataloader_*.pt")):
            return {it.name: torch.load(it) for it in loaders}
        if legacy := sorted(folder.glob("mp_rank_*/model_optim_rng.pt")):
            states = (torch.load(it, "cpu", weights_only=False)["model"] for it in legacy)
            tensors = (it for state in states for it in state.values() if torch.is_tensor(it))
            return {"weights": _digest(b"".join(it.numpy().tobytes() for it in tensors))}
        with warnings.catch_warnings(action="ignore"):
            tensors = saved_tensors(folder.parent, int(folder.name.removeprefix("iter_")))
    except (Exception, checkpoint.CheckpointException):
        return UNLOADABLE
    parts = {}
    for path in sorted(folder.iterdir()):
        part = "shard names" if path.suffix == ".distcp" else "file names"
        parts.setdefault(part, []).append(os.fsencode(path.name))
    for name, tensor in sorted(tensors.items()):
        part = "optimizer" if "optimizer" in name else "weights"
        parts.setdefault(part, []).append(tensor.numpy().tobytes())
    return {part: _digest(b"".join(contents)) for part, contents in parts.items()}


def _digest(content):
    return hashlib.sha256(content).hexdigest()[:12]


def _lines(path):
    return [*map(json.loads, path.read_text().splitlines())] if path.exists() else []
