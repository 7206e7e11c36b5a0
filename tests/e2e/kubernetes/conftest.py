"""One control plane for all tests in this directory."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.kubernetes.cluster import Cluster, running_cluster


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A control plane without nodes; a test registers its own, and has a namespace of its own."""
    with running_cluster(tmp_path_factory.mktemp("kube")) as found:
        yield found
