"""A node that gets SIGTERM waits for the others' signals only if these can stop the job."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from everstep.elastic.allocation.node import _Node


@pytest.mark.parametrize("is_private", [True, False])
def test_a_node_waits_before_it_drains_only_if_the_job_has_its_own_etcd(monkeypatch, is_private):
    monkeypatch.setattr(asyncio, "sleep", AsyncMock())
    node = Mock(_job="job", _work=Mock(is_private=is_private, etcd=None))
    store = Mock(get=AsyncMock(return_value=None))
    assert not asyncio.run(_Node._are_all_terminated(node, store))
    assert asyncio.sleep.called == is_private
