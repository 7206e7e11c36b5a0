"""NVIDIA's saving code is known to add nothing, and a fork's edits of it are not."""

import ast
import sys
from pathlib import Path

import pytest

from everstep.trainer.features.snapshots.added_state.saving_code import unknown_calls

PROJECT = Path(__file__).parents[5]
FOLDERS = [*map(Path, sys.path), *PROJECT.glob(".venv*/packages/*")]
INSTALLED = sorted(
    {
        path
        for folder in FOLDERS
        for name in ("megatron/training", "megatron/bridge/training")
        if (path := folder / name).is_dir()
    }
)


def unknown_in(source, name="save_checkpoint"):
    nodes = ast.parse(source).body
    return unknown_calls(name, {it.name: [it] for it in nodes if type(it) is ast.FunctionDef}.get)


@pytest.mark.parametrize("folder", INSTALLED, ids=lambda it: "-".join(it.parts[-4:-1]))
def test_nvidias_code_has_no_unknown_call(folder):
    loop = folder / ("train.py" if folder.parent.name == "bridge" else "training.py")
    assert unknown_in(loop.read_text(), "save_checkpoint_and_time") == []
    assert unknown_in((folder / "checkpointing.py").read_text()) == []


FORK = """
def keep_teacher(state_dict):
    torch.save(state_dict, "teacher.pt")

def announce(iteration):
    print_rank_0(f"{{iteration}} at {{datetime.now()}}".upper())

def save_checkpoint(iteration, state_dict):
    torch.save(state_dict, checkpoint_name)
    {}
"""


@pytest.mark.parametrize(
    ("edit", "unknown"),
    [
        ("announce(iteration)", []),
        ("logger.info(get_new_metric(len(state_dict)))", []),
        ("keep_teacher(teacher)", ["torch.save"]),
        ("torch.save(teacher, path)", ["torch.save"]),
        ("args.teacher.persist(iteration)", ["args.teacher.persist"]),
        ("Path(path).write_text(str(count))", ["Path(path).write_text"]),
        ("open(path, 'w').write(str(count))", ["open"]),
        ("state_dict.update(extras)", ["state_dict.update"]),
        ("state_dict[name] = teacher.state_dict()", ["teacher.state_dict"]),
        ("Thread(target=teacher.flush).start()", ["teacher.flush"]),
        ("request.add_finalize_fn(teacher.flush)", ["teacher.flush"]),
        ("getattr(teacher, name)()", ["getattr(teacher, name)"]),
    ],
)
def test_an_edit_is_unknown_unless_it_only_logs(edit, unknown):
    assert unknown_in(FORK.format(edit)) == unknown


def test_a_function_without_source_is_unknown():
    assert unknown_calls("save_checkpoint", lambda _: []) == ["save_checkpoint"]
