"""Only a script's first call of `pretrain` gets the hooks, and no recovery starts one over."""

from argparse import Namespace
from contextlib import suppress
from functools import partial
from unittest.mock import Mock

import pytest
import torch

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.trainer.base.refusal import MustNotTrain
from everstep.trainer.features.exits.later_calls import LaterCalls
from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.wrapping import Call
from everstep.trainer.rank.later_training import LaterTraining


def call_of(function, **arguments):
    return Call(function, [], (), arguments, [lambda call: f"hooked {call()}"])


def after_first_call(error=None):
    calls = LaterCalls(listener := Mock())
    with suppress(RuntimeError):
        assert calls.pretrain(call_of(Mock(return_value=1, side_effect=error))) == "hooked 1"
    listener.later_call_begins.assert_not_called()
    return calls, listener


def test_a_second_call_passes_no_hook_and_its_early_exit_is_noted():
    calls, listener = after_first_call()
    assert calls.pretrain(call_of(lambda: 2)) == 2
    listener.later_call_begins.assert_called_once_with(is_retry=False)
    assert not calls.has_exited
    calls.end_step(Call(lambda: True, [], (), {}))
    assert calls.has_exited


def test_a_validation_alone_neither_waits_for_other_ranks_nor_checks_folders():
    calls, listener = after_first_call()
    assert calls.validate(call_of(lambda args: args, args="for an export")) == "for an export"
    assert [name for name, *_ in listener.method_calls] == ["detach_hooks"]


@pytest.mark.parametrize("is_within", [False, True])
def test_a_second_call_has_its_folders_checked_wherever_it_is_validated(is_within):
    calls, listener = after_first_call()
    validate = partial(calls.validate, call_of(Mock(), args="second"))
    if not is_within:
        validate()
    calls.pretrain(call_of(validate if is_within else Mock()))
    listener.check_folders.assert_called_once_with("second")


def test_a_retry_after_a_lack_of_memory_first_runs_the_postponed_cleanup():
    calls, listener = after_first_call(torch.OutOfMemoryError("CUDA out of memory"))
    calls.postpone_cleanup(call_of(cleanup := Mock()))
    cleanup.assert_not_called()
    assert calls.pretrain(call_of(lambda: cleanup.call_count)) == 1
    listener.later_call_begins.assert_called_once_with(is_retry=True)


def test_a_retry_does_not_hide_a_gpus_error():
    calls, listener = after_first_call(RuntimeError("CUDA error: uncorrectable ECC error"))
    with pytest.raises(RuntimeError, match="ECC"):
        calls.pretrain(call_of(lambda: 2))
    listener.later_call_begins.assert_not_called()


@pytest.mark.parametrize(
    ("changed", "is_halted"),
    [
        ({}, True),
        ({"load": "adapted", "finetune": True}, True),
        ({"load": "adapted"}, False),
        ({"save": "empty"}, False),
        ({"is_recovery": False}, False),
        ({"max_restarts": 1}, False),
        ({"resume_step": 3}, False),
    ],
)
def test_only_an_unasked_restart_over_a_checkpoint_halts(changed, is_halted, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(hooks, "attach", Mock())
    (tmp_path / "adapted/iter_0000005").mkdir(parents=True)
    (tmp_path / "adapted" / TRACKER).write_text("5")
    given = {"save": "adapted", "load": None, "finetune": False, "ckpt_step": None}
    given = Namespace(
        **given | {"is_recovery": True, "max_restarts": 0, "resume_step": 4} | changed
    )
    assignment = Mock(rank=0, megatron=given, plan=given)
    assignment.spec.health = given
    assignment.config.train.steps = 4
    later = LaterTraining(assignment, Mock(), Mock(), Mock())
    if is_halted:
        with pytest.raises(MustNotTrain, match="iteration 5 in adapted"):
            later.check_folders(given)
    else:
        later.check_folders(given)
