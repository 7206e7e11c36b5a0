"""A fault that corrupts a checkpoint changes the bytes that it names, and is detected there."""

from __future__ import annotations

from pathlib import Path

import pytest
from builders import fault, model_shape
from saved import save

from benchmarks.lib.shapes import atom_counts
from everstep.elastic.checkpoint.manifest import MANIFEST
from everstep.elastic.checkpoint.verify import verify
from everstep.elastic.faults.schema import FaultInjection
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.own_loop.worker.damage import damage, find

SHAPE = model_shape(layers=1, hidden=2, heads=2, kv_groups=2, kv_channels=2, ffn=2, vocab=4)


@pytest.mark.parametrize("kind", [FaultInjection.TORN_FILE, FaultInjection.BITFLIP])
@pytest.mark.parametrize(
    ("name", "value", "file"),
    [
        ("file", MANIFEST, MANIFEST),
        ("file", ".metadata", ".metadata"),
        ("file", "s0-r0-t1.json", "s0-r0-t1.json"),
        ("tensor", "second_moment.decoder.final_layernorm.weight", "s0-r0-t0.distcp"),
        (None, None, "s0-r0-t0.distcp"),
    ],
)
def test_damage_is_found_where_it_was_done(
    tmp_path: Path, kind: FaultInjection, name: str | None, value: str, file: str
) -> None:
    checkpoint = save(tmp_path, SHAPE, full_layout(atom_counts(SHAPE), 2, 1))
    damage(checkpoint.folder, fault(kind=kind, args=((name, value),) if name else ()))
    found = verify(checkpoint.location, checkpoint.manifest.id)
    assert found and {each.file for each in found} == {file}
    if name == "tensor":
        assert found[0].chunk is not None and found[0].chunk.tensor == value


def test_what_a_checkpoint_does_not_have_is_not_damaged(tmp_path: Path) -> None:
    folder = save(tmp_path, SHAPE, full_layout(atom_counts(SHAPE), 2, 1)).folder
    for args in (("file", "s0-r1-t0.distcp"), ("tensor", "master.decoder.other")):
        assert find(folder, fault(kind=FaultInjection.TORN_FILE, args=(args,))) is None
