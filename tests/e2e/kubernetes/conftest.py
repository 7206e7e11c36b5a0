"""Each file has its own control plane, so that its kubelets find no pods of other tests."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.kubernetes.cluster import Cluster, running_cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A control plane without nodes."""
    with running_cluster(tmp_path_factory.mktemp("kube")) as found:
        yield found
