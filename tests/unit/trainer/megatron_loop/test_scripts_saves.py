"""What a script saves by itself is noticed in its callbacks."""

from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch

from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.megatron_loop.adapter.snapshots import audit


def announce(context):
    print("saved", context.state.train_state.step)


def save_average(context):
    torch.save(context.user_state["average"], "average.pt")


@pytest.mark.parametrize("event", ["on_checkpoint_save", "on_checkpoint_saved"])
def test_a_callback_that_saves_unregistered_state_costs_the_snapshots(monkeypatch, event):
    def why(callback):
        manager = SimpleNamespace(events={event}, list_callbacks=lambda _: [callback])
        return audit.why_files_are_expected(Namespace(save="saved"), manager)

    monkeypatch.setattr(audit, "_wrapper_with_state", lambda *_, **__: "")
    assert why(announce) == ""
    assert event in why(save_average) and "megatron.stateless_saves" in why(save_average)
    monkeypatch.setitem(audit.registered, "average", object())
    assert why(save_average) == ""


def keep_best_loss(args):
    args.best_loss, args.average_state = min(args.losses), args.average.state_dict()


def save_with_best_loss(args):
    keep_best_loss(args)


def load_patience(megatron, saved):
    setattr(megatron.get_args(), "patience", saved["args"].patience)  # noqa: B010


def save_with_average(args, average, folder):
    args.average_state = average.state_dict()
    args.save = folder
    args.is_saving = True


@pytest.mark.parametrize(
    ("wrapper", "lacking"),
    [(save_with_best_loss, "best_loss"), (load_patience, "patience"), (save_with_average, "")],
)
def test_registering_one_object_excuses_no_state_in_args(monkeypatch, wrapper, lacking):
    monkeypatch.setitem(audit.registered, "average", object())
    monkeypatch.setattr(audit, "_wrappers", lambda _: [("save_checkpoint", wrapper)])
    monkeypatch.setattr(audit, "_checkpointing", lambda: __name__)
    monkeypatch.setattr(audit.checkpoint_code, "words_in", lambda _: {"args", "save"})
    why = audit.why_not_by_arguments(Namespace(save="saved"))
    assert f"args.{lacking} " in why if lacking else why == ""


def test_declaring_stateless_saves_keeps_snapshots_without_trusting_the_script():
    assert MegatronConfig(sign_of_trouble="a wrapper").without_snapshots
    declared = MegatronConfig(sign_of_trouble="a wrapper", stateless_saves=True)
    assert not declared.without_snapshots and not declared.is_trusted
