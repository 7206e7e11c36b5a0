"""The view of a config container has the names of flags, and falls back on `args`."""

from argparse import Namespace
from types import SimpleNamespace

import pytest

from everstep.trainer.hooks import arguments, hooks, library
from everstep.trainer.hooks.container import View


@pytest.fixture
def config():
    return SimpleNamespace(
        model=SimpleNamespace(seq_length=4096, transformer=SimpleNamespace(num_moe_experts=8)),
        checkpoint=SimpleNamespace(load="base", load_optim=False),
        optimizer=SimpleNamespace(overlap_param_gather=True),
        ddp=SimpleNamespace(overlap_param_gather=True),
    )


def test_the_container_overrules_args_and_supplies_what_they_lack(config):
    view = View(Namespace(num_experts=2, no_load_optim=None, seq_length=16, rank=3), config)
    expected = {
        "num_experts": 8,
        "no_load_optim": True,
        "load": "base",
        "seq_length": 16,
        "rank": 3,
    }
    assert {name: getattr(view, name) for name in expected} == expected
    assert expected.items() <= (vars(view) | {}).items()
    assert "load" in view and not hasattr(view, "save")


def test_a_section_or_a_kind_of_data_set_implies_its_flag(config):
    config.distillation = object()
    config.data = SimpleNamespace(dataset_type=type("SFTDataset", (), {}))
    view = View(Namespace(sft=False, use_varlen_dataset=False), config)
    assert view.export_kd_teacher_load and view.sft and not view.use_varlen_dataset


def test_an_assignment_reaches_args_and_every_section(config):
    args = Namespace(no_load_optim=True)
    view = View(args, config)
    view.no_load_optim = False
    vars(view).update(overlap_param_gather=False, curr_iteration=7)
    assert config.checkpoint.load_optim
    assert not config.optimizer.overlap_param_gather and not config.ddp.overlap_param_gather
    assert args == Namespace(no_load_optim=False, curr_iteration=7)


def test_an_edit_of_the_flags_is_repeated_on_the_container_within_its_plan(config, monkeypatch):
    args = Namespace(load=None)
    monkeypatch.setattr(library, "parsed_flags", lambda _: View(args, config))
    arguments.edit(args, lambda flags: setattr(flags, "load", "own"))
    assert args.load == "own"
    assert arguments.Edits().pretrain(lambda: config.checkpoint.load) == "own"
    hooks.detach_all()
    config.checkpoint.load = "base"
    assert arguments.Edits().pretrain(lambda: config.checkpoint.load) == "base"
