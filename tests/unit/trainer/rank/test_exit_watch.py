"""When a rank says that it has waited long enough for the others to exit after SIGTERM."""

from itertools import chain, repeat
from threading import Event
from unittest.mock import Mock

import pytest

from everstep.elastic.protocol.messages import SaveRequested
from everstep.trainer.base import sigterm
from everstep.trainer.hooks import library
from everstep.trainer.rank.exit_watch import EXIT_SECONDS, ExitWatch

LONG = 5 * EXIT_SECONDS


@pytest.mark.parametrize(
    ("phases", "job_ends", "expected"),
    [
        pytest.param([("exits", LONG)], True, EXIT_SECONDS, id="lone exit"),
        pytest.param([("trains", LONG)], True, None, id="handler has only set a flag"),
        pytest.param([("saves", LONG), ("exits", LONG)], True, LONG + EXIT_SECONDS, id="own save"),
        pytest.param([("flushes", LONG), ("exits", LONG)], True, LONG + EXIT_SECONDS, id="async"),
        pytest.param([("exits", LONG)], False, None, id="job waits for other nodes"),
    ],
)
def test_only_an_exit_in_a_job_that_ends_has_a_deadline(monkeypatch, phases, job_ends, expected):
    for name in "is_ending", "is_saving", "forwarded":
        monkeypatch.setattr(sigterm, name, Event())
    megatron = Mock()
    monkeypatch.setattr(library, "current", lambda: megatron)
    doings = chain.from_iterable(repeat(*phase) for phase in phases)

    def pass_a_second(**_):
        doing = next(doings, None)
        interruption.has_come = doing is None
        megatron.is_saving.return_value = doing == "flushes"
        sigterm.is_ending.clear() if doing == "trains" else sigterm.is_ending.set()
        sigterm.is_saving.set() if doing == "saves" else sigterm.is_saving.clear()

    link = Mock()
    interruption = Mock(wait=Mock(side_effect=pass_a_second))
    watch = ExitWatch(Mock(save_request=None), link, interruption)
    watch.receive(SaveRequested(1, 4, "SIGTERM", last=job_ends))

    watch._watch()

    assert (interruption.wait.call_count if link.send.called else None) == expected
