import pytest

from tests.e2e.slurm.cluster import local_slurm, require_slurm


@pytest.fixture
def has_gpus():
    """Whether Slurm allocates one GPU on each node. A test module can override this."""
    return False


@pytest.fixture
def node_count():
    """A test module can override this too."""
    return 3


@pytest.fixture
def storage():
    """A test module can override this with a `SharedStorage`, whose mounts the nodes then have."""
    return None


@pytest.fixture
def slurm(tmp_path_factory, has_gpus, node_count, storage):
    require_slurm()
    with local_slurm(tmp_path_factory.mktemp("slurm"), node_count, has_gpus, storage) as cluster:
        yield cluster
