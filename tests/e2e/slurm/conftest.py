import os

import pytest

from tests.e2e.slurm.cluster import can_start, local_slurm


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
    if not can_start():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up("needs root and make system-tools")
    with local_slurm(tmp_path_factory.mktemp("slurm"), node_count, has_gpus, storage) as cluster:
        yield cluster
