"""What a job has trained and left behind, over all of its starts."""

import json
import pickle
import re
import warnings
from dataclasses import dataclass
from unittest.mock import patch

import torch
from torch.distributed import checkpoint

from tests.gpu.conformance.observations import output_of

UNSTEADY = re.compile("time|throughput|energy|power|/s|mem|allocated|reserved")
"""The fields of Megatron's log that measure the machine, also another rank's in the same line."""
TRACKER = "saved/latest_checkpointed_iteration.txt"


@dataclass(frozen=True)
class Result:
    exit_code: int
    output: str
    first_iterations: list
    """Where a run of the script has begun to train."""
    seen: dict
    """By kind and iteration, all samples or hyperparameters, also those of a repetition."""
    log: dict
    """By line and field, the last value that Megatron has logged."""
    tensors: dict
    """Those of the checkpoint that the tracker names."""
    files: set


def result_of(exit_code, folder, records):
    seen, output = {}, "".join(map(output_of, records))
    for kind, iteration, value in _lines(records, "seen"):
        seen.setdefault((kind, iteration), set()).add(value)
    # Some names have a time, a process id or the number of a rank.
    names = (str(it.relative_to(folder)) for it in folder.rglob("*") if it.is_file())
    files = {re.sub(r"(?<!iter_)(?<!\d)\d+", "N", it) for it in names if "__pycache__" not in it}
    firsts = sorted({*_lines(records, "first iterations")})
    return Result(exit_code, output, firsts, seen, _log(output), _last_checkpoint(folder), files)


def _lines(records, name):
    paths = [it / name for it in records if (it / name).exists()]
    return [json.loads(line) for path in paths for line in path.read_text().splitlines()]


def _log(output):
    lines = re.findall(r" (iteration) +(\d+)/ *\d+ \|(.*)", output)
    lines += re.findall(r" (validation\S* loss) at iteration (\d+[\w ]*) \|(.*)", output)
    return {
        (f"{kind} {iteration}", name.strip()): value
        for kind, iteration, fields in lines
        for name, value in re.findall(r"([^|:]+): +([^| ]+) \|", fields)
        if not UNSTEADY.search(name)
    }


def _last_checkpoint(folder):
    if not (folder / TRACKER).exists():
        return {}
    last = folder / f"saved/iter_{int((folder / TRACKER).read_text()):07}"
    with warnings.catch_warnings(action="ignore"):
        tensors = _distributed(last) if (last / ".metadata").exists() else dict(_legacy(last))
    return {f"{last.name}/{name}": tensor for name, tensor in tensors.items()}


# Importing Megatron restricts the unpickler, which on Python 3.13 then refuses its own checkpoints.
@patch.object(checkpoint.filesystem, "pickle", pickle)
def _distributed(folder):
    reader = checkpoint.FileSystemReader(folder)
    state = {
        name: torch.zeros(each.size, dtype=each.properties.dtype)
        for name, each in reader.read_metadata().state_dict_metadata.items()
        if isinstance(each, checkpoint.TensorStorageMetadata)
    }
    checkpoint.load(state, storage_reader=reader, no_dist=True)
    return state


def _legacy(folder):
    for path in sorted(folder.glob("mp_rank_*/*.pt")):
        state = torch.load(path, "cpu", weights_only=False)
        yield from _tensors_in(state, str(path.relative_to(folder)))


def _tensors_in(value, name):
    if torch.is_tensor(value):
        yield name, value
    elif isinstance(value, dict | list):
        for key, each in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _tensors_in(each, f"{name}.{key}")
