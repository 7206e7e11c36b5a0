"""torch's own reader loads a nonuniform checkpoint, in a process that has no code of everstep."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from builders import model_shape
from saved import numbered, save

from benchmarks.lib.layouts import vacate
from benchmarks.lib.shapes import atom_counts, tensor_specs
from everstep.elastic.checkpoint.manifest import StateKind
from everstep.ntp.layout.geometry import SlotRef, full_layout

READER = """
import json, sys
from math import prod
import torch
import torch.distributed.checkpoint as checkpoints
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

folder, whole, described = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
expected = {
    name: torch.arange(first, first + prod(shape), dtype=torch.float64).view(shape)
    for name, (first, shape) in described.items()
}
loaded = {name: torch.full_like(values, torch.nan) for name, values in expected.items()}
checkpoints.load(loaded, checkpoint_id=folder)
dcp_to_torch_save(folder, whole)
nested = torch.load(whole, weights_only=True)
for name, values in expected.items():
    kind, _, parameter = name.partition(".")
    assert torch.equal(loaded[name], values), name
    assert torch.equal(nested[kind][parameter], values), name
ours = {"elastic", "health", "ntp", "trainer"} & {name.partition(".")[0] for name in sys.modules}
assert not ours, ours
print(len(expected), "tensors")
"""


@pytest.mark.chaos
def test_torch_loads_a_checkpoint_of_uneven_slots_in_two_stages(tmp_path: Path) -> None:
    shape = model_shape(tied=True)
    layout = vacate(full_layout(atom_counts(shape), 3, 2), SlotRef(1, 0))
    checkpoint = save(tmp_path / "checkpoints", shape, layout, stages=2)
    described = {
        kind.of(spec.name): (int(numbered(shape, kind, spec).flatten()[0]), spec.shape)
        for kind in StateKind
        for spec in tensor_specs(shape)
    }
    command = [sys.executable, "-c", READER, checkpoint.folder, str(tmp_path / "whole.pt")]
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    ended = subprocess.run(
        [*command, json.dumps(described)],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.stdout == f"{len(described)} tensors\n", ended.stderr
