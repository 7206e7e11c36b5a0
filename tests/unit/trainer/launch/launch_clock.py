"""A fixture for the clock of a launch."""

from datetime import UTC, datetime

import pytest

from everstep.trainer.script import save_names


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    monkeypatch.setattr(save_names, "wall_clock", lambda: datetime(2027, 1, 2, 13, 1, tzinfo=UTC))
