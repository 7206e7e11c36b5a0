import os

import pytest

from tests.emulator.build import CannotEmulate, built_library


@pytest.fixture(scope="session", autouse=True)
def _emulator():
    """Without a compiler, or with a CUDA build of torch, these tests are skipped. CI fails."""
    try:
        built_library()
    except CannotEmulate as error:
        if os.environ.get("CI"):
            raise
        pytest.skip(str(error))


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """Runs a function on ranks that each have an emulated GPU."""
    from harness import GpuCluster

    with GpuCluster(tmp_path_factory.mktemp("ranks")) as running:
        yield running
