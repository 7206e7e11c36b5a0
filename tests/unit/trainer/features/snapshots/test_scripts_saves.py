"""What a script saves by itself is noticed in its callbacks."""

import ast
import sys
import time
from argparse import Namespace
from types import ModuleType, SimpleNamespace

import pytest
import torch

from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.features.snapshots.added_state import audit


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


def count_saves(args):
    args.saves += 1


def save_history(args, iteration, loss):
    args.history[iteration] = loss


AVERAGE = SimpleNamespace(decay=0.9)


def save_part_of_average(args):
    args.decay_so_far = float(AVERAGE.decay)


def save_with_labels(args, iteration):
    args.saved_at, args.label = time.ctime(), f"step {iteration}"


def save_without_a_handle(args, save, empty):
    handle = args.tracker_handle
    args.tracker_handle = empty
    save()
    args.tracker_handle = handle


def time_each_experiment(args, seconds, taken):
    seconds[args.experiment] = taken


LIBRARY = {"__name__": "uploader"}
SOURCE = "def upload(args, url):\n    args.url = url\n"


def save_and_upload(request):
    LIBRARY["upload"](request, "bucket")


@pytest.mark.parametrize(
    ("wrapper", "lacking"),
    [
        (save_with_best_loss, "best_loss"),
        (load_patience, "patience"),
        (count_saves, "saves"),
        (save_history, "history"),
        (save_with_average, ""),
        (save_part_of_average, ""),
        (save_with_labels, ""),
        (save_without_a_handle, ""),
        (time_each_experiment, ""),
        (save_and_upload, ""),
    ],
)
def test_only_unregistered_state_in_args_costs_the_snapshots(
    monkeypatch, tmp_path, wrapper, lacking
):
    library = tmp_path / "site-packages" / "uploader.py"
    library.parent.mkdir()
    library.write_text(SOURCE)
    exec(compile(SOURCE, library, "exec"), LIBRARY)
    megatron = ModuleType("checkpointing")
    megatron.__file__ = tmp_path / "checkpointing.py"
    megatron.__file__.write_text("# This saves no history.\nfolder = args.save\n")
    monkeypatch.setitem(sys.modules, "checkpointing", megatron)
    monkeypatch.setitem(audit.registered, "average", AVERAGE)
    monkeypatch.setattr(audit, "_wrappers", lambda _: [("save_checkpoint", wrapper)])
    monkeypatch.setattr(audit, "_checkpointing", lambda: "checkpointing")
    why = audit.why_not_by_arguments(Namespace(save="saved"))
    assert f"args.{lacking} " in why if lacking else why == ""


def test_declaring_stateless_saves_keeps_snapshots_without_trusting_the_script():
    assert MegatronConfig(sign_of_trouble="a wrapper").without_snapshots
    declared = MegatronConfig(sign_of_trouble="a wrapper", stateless_saves=True)
    assert not declared.without_snapshots and not declared.is_trusted


class Manager:
    def save(self, context):
        save_checkpoint(context.iteration)  # noqa: F821


class ManagerWithAverage(Manager):
    def save(self, context):
        super().save(context)
        save_average(context)


@pytest.mark.parametrize("manager", [Manager, ManagerWithAverage])
def test_a_checkpoint_manager_that_does_more_than_save_needs_an_early_save(monkeypatch, manager):
    monkeypatch.setitem(sys.modules, "fork.loop", SimpleNamespace(get_checkpoint_manager=manager))
    monkeypatch.setattr(audit.library, "_current", SimpleNamespace(LOOP="fork.loop"))
    monkeypatch.setattr(audit, "_suspect_part", lambda *_: "")
    monkeypatch.setattr(audit, "_helper_code", lambda *_: [ast.Pass()])
    said = audit.unknown_saving_code(Namespace(), None)
    assert said == "" if manager is Manager else "manager ManagerWithAverage" in said
