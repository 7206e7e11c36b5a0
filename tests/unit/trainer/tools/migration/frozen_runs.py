"""Copies of the frozen loop's stored runs, and changes to them."""

import json
import shutil
from pathlib import Path

from typer.testing import CliRunner
from xxhash import xxh3_64_hexdigest

from everstep.trainer.cli.main import app

RELEASED = Path(__file__).parents[4] / "released"
LAST = "checkpoints/step-000000007-g1"


def copy_of(folder, run="3f491d9/runs/dense"):
    return shutil.copytree(RELEASED / run, folder / "old")


def everstep(*words):
    return CliRunner().invoke(app, [*map(str, words)])


def export(source, out, *options):
    return everstep("checkpoint", "export", source, out, "--to", "torch_dist", *options)


def manifest_of(checkpoint):
    return json.loads((checkpoint / "manifest.json").read_text())


def rewrite(checkpoint, settings=(), **fields):
    """Give a checkpoint's manifest other values, and a checksum that fits them."""
    manifest = manifest_of(checkpoint) | fields
    manifest["settings"].update(settings)
    del manifest["checksum"]
    content = json.dumps(manifest)
    checksum = xxh3_64_hexdigest(content.encode())
    (checkpoint / "manifest.json").write_text(f'{{"checksum":"{checksum}",{content[1:]}')


def add_checkpoint(run, step, generation):
    """Add a copy of the run's checkpoint that claims to be of another step."""
    name = f"checkpoints/step-{step:09}-g{generation}"
    rewrite(shutil.copytree(run / LAST, run / name), step=step, generation=generation)
    return run / name


def spread_over_nodes(checkpoint, disk):
    """Return the directories of two nodes, of which each has one TP rank's files."""
    nodes = [disk / f"node{rank}" / checkpoint.name for rank in range(2)]
    for rank, node in enumerate(nodes):
        shutil.copytree(checkpoint, node, ignore=shutil.ignore_patterns(f"*-t{1 - rank}.*"))
        files = manifest_of(node)["files"]
        rewrite(node, files=[file for file in files if (node / file["name"]).exists()])
    return nodes


def flip(path, at):
    data = bytearray(path.read_bytes())
    data[at] ^= 1 << at % 8
    path.write_bytes(data)
