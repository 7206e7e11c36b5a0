"""Only an exception in one of everstep's own threads ends a worker."""

import faulthandler
import os
import threading
from types import SimpleNamespace

import pytest

from everstep.health.formatting import duration
from everstep.trainer.base.crash_record import recording_errors


class Tracked(threading.Thread):
    """Wraps `run`, as error trackers do."""

    def run(self):
        super().run()


@pytest.mark.parametrize("kind", [threading.Thread, Tracked])
@pytest.mark.parametrize("is_own", [False, True])
def test_a_thread_that_raises_ends_the_process_only_if_it_is_eversteps(
    tmp_path, monkeypatch, capsys, kind, is_own
):
    exits, file = [], tmp_path / "error.json"
    monkeypatch.setattr(os, "_exit", exits.append)
    monkeypatch.setattr(threading, "excepthook", threading.__excepthook__)
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", "")
    for name in "enable", "register":
        monkeypatch.setattr(faulthandler, name, lambda *_, **__: None)
    with recording_errors(SimpleNamespace(error_file=file)):
        thread = kind(target=duration if is_own else lambda bad: duration(bad), args=[None])
        thread.start()
        thread.join()
    assert "TypeError" in capsys.readouterr().err
    assert (exits, file.exists()) == ([1] * is_own, is_own)
