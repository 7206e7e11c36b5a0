import pytest

pytest.register_assert_rewrite("tests.cluster.job")

from tests.cluster.cluster import running_cluster  # noqa: E402


@pytest.fixture
def cluster(tmp_path):
    """Three nodes with one GPU each."""
    with running_cluster(tmp_path) as found:
        yield found
