"""What a script saves by itself is noticed in its files and callbacks."""

import os
from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch

from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.megatron_loop.adapter.snapshots import audit
from everstep.trainer.megatron_loop.state.own_files import own_file

STOCK = """.metadata __0_0.distcp common.pt metadata.json run_config.yaml train_state.pt
tokenizer/vocab.json hf/config.json mp_rank_00/model_optim_rng.pt mp_rank_00/distrib_optim.pt
../latest_checkpointed_iteration.txt ../latest_train_state.pt ../progress.txt
../dataloader/iter_0000005/mp_rank_00/train_dataloader_dprank000.pt"""


@pytest.fixture
def write(tmp_path):
    def write(name, text="5"):
        path = (tmp_path / "iter_0000005" / name).resolve()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    for name in STOCK.split():
        write(name)
    return write


@pytest.mark.parametrize(
    "name",
    [
        "phase",
        "mp_rank_00/ema.pt",
        "../ema.bin",
        "../ema/iter_5.pt",
        "../ema_5/w.pt",
        "../blend_005.json",
    ],
)
def test_a_file_of_the_script_is_found_after_a_save_and_at_a_start(tmp_path, write, name):
    path = write(name)
    assert own_file(tmp_path, 5) == own_file(tmp_path, 0) == path


def test_markers_logs_and_files_of_other_programs_are_not_state(tmp_path, write):
    write("published", "")
    for name in "DONE", "upload.log", "args.json", "../config.json", "../tensorboard/events":
        write(name)
    os.utime(write("../base.pt"), (0, 0))
    assert own_file(tmp_path, 5) is None


def test_a_run_without_checkpoints_has_no_such_file(tmp_path):
    assert own_file(tmp_path / "missing", 0) is None


def announce(context):
    print("saved", context.state.train_state.step)


def save_average(context):
    torch.save(context.user_state["average"], "average.pt")


@pytest.mark.parametrize("event", ["on_checkpoint_save", "on_checkpoint_saved"])
def test_a_callback_that_saves_unregistered_state_costs_the_snapshots(monkeypatch, event):
    def why(callback):
        manager = SimpleNamespace(events={event}, list_callbacks=lambda _: [callback])
        return audit.why_not_by_script(Namespace(save="saved"), manager)

    monkeypatch.setattr(audit, "_wrapper_with_state", str)
    assert why(announce) == ""
    assert event in why(save_average) and "megatron.stateless_saves" in why(save_average)
    monkeypatch.setitem(audit.registered, "average", object())
    assert why(save_average) == ""


def test_declaring_stateless_saves_keeps_snapshots_without_trusting_the_script():
    assert MegatronConfig(sign_of_trouble="a wrapper").without_snapshots
    declared = MegatronConfig(sign_of_trouble="a wrapper", stateless_saves=True)
    assert not declared.without_snapshots and not declared.is_trusted
