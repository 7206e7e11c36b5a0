"""Which requests get a checkpoint although it would lack a file of the script."""

import signal
import threading
from argparse import Namespace
from unittest.mock import MagicMock

import pytest

from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.events import Notice
from everstep.elastic.protocol.messages import Quiesce, SaveRequested, SnapshotRequested
from everstep.trainer.base import sigterm
from everstep.trainer.base.exit_signal import exit_signal
from everstep.trainer.features.checkpoints.save_schedule import NO_STATE, SaveSchedule
from everstep.trainer.hooks import arguments
from everstep.trainer.rank.committer import Committer
from everstep.trainer.votes.step_end import SAVE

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
    monkeypatch.setattr("everstep.trainer.base.exit_signal.AGENT_SECONDS", 0.0)
    handlers = {it: signal.getsignal(it) for it in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM)}
    signal.signal(signal.SIGTERM, sigterm.record)
    exit_signal.reset()
    yield
    exit_signal.reset()
    for number, handler in handlers.items():
        signal.signal(number, handler)


def rank(*votes_of_others):
    def cast(_name, flags):
        return Namespace(result=lambda: Namespace(flags={*flags, *votes_of_others}))

    steps = object.__new__(Committer)
    for name in "audit", "saver", "loop", "numerics", "schedule", "_assignment":
        setattr(steps, name, MagicMock())
    steps._assignment.save_request = None
    steps.done = 6
    steps.state, steps.has_updated = (
        Namespace(optimizer=Namespace(awaits_first_update=False)),
        False,
    )
    steps.votes = Namespace(cast=cast)
    steps.audit.files.allows_extra_save.return_value = False
    steps.saves = SaveSchedule(
        steps._assignment,
        MagicMock(),
        steps.loop,
        steps.saver,
        steps.audit.files,
        MagicMock(),
        steps,
    )
    return steps


@pytest.mark.parametrize("has_handler", [False, True])
@pytest.mark.parametrize("name", REQUESTS)
def test_the_ranks_save_whenever_megatrons_handler_would(name, has_handler):
    request, is_stop = REQUESTS[name]
    arguments.switch_off(Namespace(exit_signal_handler=has_handler))
    steps = rank()
    steps.receive(request)
    steps.saves._save_extra()
    assert steps.loop.save.called == (is_stop and has_handler)
    assert steps.audit.files.warn_of_missing_files.called == steps.loop.save.called
    assert not steps.saver.take_back.called


def test_no_save_on_demand_is_written_without_the_scripts_files():
    steps = rank()
    steps._assignment.plan.generation, steps.saver.newest = 1, 3
    steps.receive(SaveRequested(1, 5, "", is_on_demand=True))
    steps.saves._save_extra()
    assert not steps.loop.save.called


@pytest.mark.parametrize("is_on_demand", [False, True])
def test_only_an_order_on_demand_repeats_a_save_that_was_lost_before_it_came(is_on_demand):
    steps = rank()
    steps._assignment.plan.generation, steps.saver.newest = 1, 6
    steps.confirm_before_save, steps.has_loop_ended = MagicMock(), False
    steps.saver.is_redirected.return_value = False
    steps.receive(SaveRequested(1, 5, "", is_on_demand=is_on_demand))
    steps.saver.is_newest_lost = False
    assert steps.saves.ballot() == []
    steps.saver.is_newest_lost = True
    assert steps.saves.ballot() == [SAVE] * is_on_demand
    with steps.saves.saving(7):
        pass
    assert steps.saves.ballot() == []


@pytest.mark.parametrize("others", [(), (NO_STATE,)])
def test_no_rank_saves_while_any_optimizer_lacks_its_state(others):
    steps = rank(*others)
    steps.audit.files.allows_extra_save.return_value = True
    steps.state.optimizer.awaits_first_update = not others
    steps.saves._save_extra()
    assert not steps.loop.save.called


def test_an_optimizer_that_stays_without_state_after_an_update_prevents_no_save():
    steps = rank()
    steps.audit.files.allows_extra_save.return_value = True
    steps.state.optimizer.awaits_first_update = steps.has_updated = True
    steps.saves._save_extra()
    assert steps.loop.save.called


def test_the_early_save_waits_for_the_first_update():
    steps = rank()
    steps.audit.files.allows_extra_save.return_value = True
    steps.state.optimizer.awaits_first_update = True
    steps.saves.save_early_if_wanted(0)
    assert steps.saves.postpones_early_save and not steps.loop.save.called
    steps.state.optimizer.awaits_first_update = steps.audit.files.wants_early_save = False
    steps.saves.save_early_if_wanted(1)
    steps.saves.save_early_if_wanted(2)
    assert steps.loop.save.call_count == 1


def test_a_rank_saves_if_only_another_has_heard_of_the_stop():
    steps = rank(SAVE)
    steps.saves._save_extra()
    assert steps.loop.save.called


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGINT, "SIGTERM", signal.SIGHUP])
def test_an_exit_signal_that_only_ranks_heed_gets_a_note(number):
    notes = arguments.switch_off(Namespace(exit_signal_handler=True, exit_signal=number))
    assert ("only if a rank gets it" in str(notes)) == (number is signal.SIGHUP)


@pytest.mark.parametrize("chosen", [None, "SIGTERM", signal.SIGHUP])
def test_a_rank_stops_the_job_on_its_exit_signal_and_no_other(chosen):
    arguments.switch_off(Namespace(exit_signal_handler=bool(chosen), exit_signal=chosen))
    signal.raise_signal(signal.SIGTERM)
    if chosen is signal.SIGHUP:
        assert not exit_signal.asks_to_exit()
        signal.raise_signal(chosen)
    steps = rank()
    steps.saves.heed_exit_signal()
    assert steps.saves._must_save() == bool(chosen)


@pytest.mark.parametrize("name", ["a needed node leaves", "this node leaves", "a halt"])
def test_a_rank_leaves_its_exit_signal_to_an_agent_that_is_stopping(name):
    arguments.switch_off(Namespace(exit_signal_handler=True))
    signal.raise_signal(signal.SIGTERM)
    rank().receive(REQUESTS[name][0])
    assert not exit_signal.asks_to_exit()


def test_an_agent_tells_its_ranks_once_that_it_leaves_even_without_save():
    agent = MagicMock(_must_exit=threading.Event(), _spec=Namespace(save=""))
    Agent.expect_end(agent)
    Agent.expect_end(agent)
    agent._life.deliver.assert_called_once_with(Notice.MUST_EXIT)
