import pytest


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """Runs a function on ranks that each have an emulated GPU."""
    from harness import GpuCluster

    with GpuCluster(tmp_path_factory.mktemp("ranks")) as running:
        yield running
