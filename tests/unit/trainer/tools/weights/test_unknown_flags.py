"""A flag that everstep does not know counts only if the job's code shows that somebody gave it."""

from argparse import Namespace
from pathlib import Path

import pytest
import torch

from everstep.elastic.checkpoint.last_load import LastLoad, write_last_load
from everstep.trainer.script.code_archive import CodeSnapshot
from everstep.trainer.tools.weights.unknown_flags import unknown_flags

ARGUMENTS = """
raise SystemExit("an export must not run this")
WIDTH = 4

def add_flags(parser):
    parser.add_argument("-k", "--kernel-kind", default="tiled")
    parser.add_argument("--no-gate-reuse", dest="gate_reuse", action="store_false")
    parser.add_argument("--tile-width", default=WIDTH)
    parser.add_argument("--tile-bytes", default=2**20)
    parser.add_argument("--gate-floor", default=Gates.floor)
    parser.add_argument("--gate-width", type=int)
    parser.add_argument("--gate-seed", default=pick_seed())
    ArgumentGroupFactory(Layers, exclude=["floor"]).build_group(parser)
    ArgumentGroupFactory(Gates, prefix="second").build_group(parser)

def validate(args):
    if args.gate_width is None:
        args.gate_width = args.hidden_size
    args.gate_count = args.hidden_size // 2
    args.logit_scale = float(args.logit_scale)
    if args.logit_shift is None:
        args.logit_shift = 0
"""
CONFIGS = """
class Gates:
    floor: float = 0.5
    gate_order: str = "first"

class Layers(Gates):
    stream_scale: float = 1.0
    stream_sizes: list = field(default_factory=lambda: [1, 2])
    streams: int = field(default=1, metadata={"argparse_meta": {"dest": "stream_count"}})

class Unused:
    stream_scale: float = 8.0
"""
FORK = {"megatron/training/arguments.py": ARGUMENTS, "megatron/core/configs.py": CONFIGS}
DEFAULTS = {
    "kernel_kind": "tiled", "gate_reuse": True, "tile_width": 4, "tile_bytes": 1 << 20,
    "gate_floor": 0.5, "gate_width": 8, "gate_count": 4, "gate_order": "first",
    "stream_scale": 1.0, "stream_sizes": [1, 2], "stream_count": 1, "second_floor": 0.5,
}  # fmt: skip


def saved(tmp_path, **arguments):
    (folder := tmp_path / "saved/iter_0000001").mkdir(parents=True)
    torch.save({"args": Namespace(hidden_size=8, **arguments)}, folder / "common.pt")
    return folder


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    for name, text in FORK.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)


def keep_code(run_dir, files, unused=None):
    texts = {f"/code/{name}": text.encode() for name, text in (files | (unused or {})).items()}
    imported = {name: f"/code/{name}" for name in files}
    run_dir.mkdir()
    code = CodeSnapshot("/code/pretrain.py", "/code", texts, imported=imported)
    (run_dir / "code.zip").write_bytes(code.archive())


def test_flags_at_their_defaults_do_not_count(tmp_path, checkout):
    found = unknown_flags(saved(tmp_path, **DEFAULTS))
    assert not found.chosen and len(found.left_alone) == len(DEFAULTS)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("kernel_kind", "plain"),
        ("stream_scale", 8.0),
        ("stream_scale", 0.0),
        ("stream_sizes", [1]),
        ("gate_width", 16),
        ("gate_seed", 1),
    ],
)
def test_any_other_value_counts(tmp_path, checkout, name, value):
    found = unknown_flags(saved(tmp_path, **DEFAULTS | {name: value}))
    assert found.chosen == {f"--{name.replace('_', '-')}": value} and not found.undeclared


def test_a_scripts_flag_counts_although_megatron_converts_it_or_fills_it_in(tmp_path, checkout):
    found = unknown_flags(saved(tmp_path, logit_scale=8.0, logit_shift=1))
    assert found.chosen == {"--logit-scale": 8.0, "--logit-shift": 1}


def test_without_the_jobs_code_every_unknown_flag_counts(tmp_path):
    found = unknown_flags(saved(tmp_path, stream_scale=1.0))
    assert found == ({"--stream-scale": 1.0}, ["--stream-scale"], [])


@pytest.mark.parametrize("place", ["saved/run", "elsewhere"])
def test_a_runs_copy_of_its_code_has_the_defaults_of_megatron_and_the_script(tmp_path, place):
    folder = saved(tmp_path, **DEFAULTS, focus=2)
    script = {"pretrain.py": "parser.add_argument('--focus', default=2)"}
    keep_code(tmp_path / place, FORK | script, {"demo.py": "p.add_argument('--focus', default=3)"})
    if place == "elsewhere":
        write_last_load(str(folder.parent), LastLoad({}, 1, 0, None, run_dir=str(tmp_path / place)))
    assert not unknown_flags(folder).chosen


def test_a_runs_code_overrules_a_checkout_with_other_defaults(tmp_path, checkout):
    folder = saved(tmp_path, kernel_kind="tiled")
    keep_code(Path("saved/run"), {"pretrain.py": ARGUMENTS.replace("tiled", "plain")})
    assert unknown_flags(folder).chosen == {"--kernel-kind": "tiled"}


def test_a_damaged_copy_of_the_code_is_passed_over(tmp_path, checkout):
    folder = saved(tmp_path, **DEFAULTS)
    Path("saved/run").mkdir()
    Path("saved/run/code.zip").write_text("damaged")
    assert not unknown_flags(folder).chosen


@pytest.mark.parametrize(("tokens", "chosen"), [(192, 0), (64, 1)])
def test_a_default_of_megatrons_main_counts_without_its_code(tmp_path, tokens, chosen):
    found = unknown_flags(saved(tmp_path, gdp_checkpoint_every_n_tokens=tokens))
    assert len(found.chosen) == chosen
