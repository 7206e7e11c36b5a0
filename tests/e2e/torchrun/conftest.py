import pytest

from tests.e2e.torchrun.endless import EndlessJob, node_variables


@pytest.fixture
def job(tmp_path, monkeypatch):
    """A job whose nodes this process starts."""
    for name, value in node_variables().items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    return EndlessJob(tmp_path)
