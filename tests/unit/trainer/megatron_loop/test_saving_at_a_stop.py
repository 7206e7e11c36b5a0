"""Which requests get a checkpoint although it would lack a file of the script."""

import signal
import threading
from argparse import Namespace
from unittest.mock import MagicMock

import pytest

from everstep.elastic.protocol.messages import Quiesce, SaveRequested, SnapshotRequested
from everstep.trainer.megatron_loop.adapter.steps import arguments
from everstep.trainer.megatron_loop.base import sigterm
from everstep.trainer.megatron_loop.rank.steps import SAVE, StepCoordinator

REQUESTS = {
    "a stop": (SaveRequested(1, 5, "", last=True), True),
    "a needed node leaves": (SnapshotRequested(1, is_urgent=True), True),
    "this node leaves": (SnapshotRequested(1, is_node_leaving=True), True),
    "a halt": (SaveRequested(1, 5, "", last=True, outcome="halted"), False),
    "a timed save": (SaveRequested(1, 5, ""), False),
    "a GPU has a warning": (SnapshotRequested(1), False),
    "a GPU joins": (Quiesce(2, False, (), ""), False),
}


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    for name in "saves_at_stop", "exits_in_order":
        monkeypatch.setattr(sigterm, name, threading.Event())


def rank(*votes_of_others):
    def cast(_name, flags):
        return Namespace(result=lambda: Namespace(flags={*flags, *votes_of_others}))

    steps = object.__new__(StepCoordinator)
    for name in "_files", "_saves", "_loop", "_vetoes", "_schedule":
        setattr(steps, name, MagicMock())
    vars(steps).update(_save_request=None, _is_node_leaving=False, _done=6)
    steps.votes = Namespace(cast=cast)
    steps._files.allows_extra_save.return_value = False
    return steps


@pytest.mark.parametrize("has_handler", [False, True])
@pytest.mark.parametrize("name", REQUESTS)
def test_the_ranks_save_whenever_megatrons_handler_would(name, has_handler):
    request, is_stop = REQUESTS[name]
    arguments.switch_off(Namespace(exit_signal_handler=has_handler))
    steps = rank()
    steps.receive(request)
    steps._save_extra()
    assert steps._loop.save.called == (is_stop and has_handler)
    assert steps._files.warn_of_missing_files.called == steps._loop.save.called
    assert not steps._saves.take_back.called


def test_a_rank_saves_if_only_another_has_heard_of_the_stop():
    steps = rank(SAVE)
    steps._save_extra()
    assert steps._loop.save.called


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGINT, "SIGTERM", signal.SIGHUP])
def test_an_exit_signal_that_has_no_effect_gets_a_note(number):
    notes = arguments.switch_off(Namespace(exit_signal_handler=True, exit_signal=number))
    assert ("does not save on this signal" in str(notes)) == (number is signal.SIGHUP)
