import json
import os
from unittest.mock import patch
from uuid import uuid4

import pytest

from everstep.elastic.checkpoint import storage_client
from tests.buckets.s3 import running_server
from tests.megatron.conftest import _gpus, environment, job, stock

__all__ = ["_gpus", "environment", "job", "stock"]


@pytest.fixture(scope="session")
def _server(tmp_path_factory):
    """Defines msc://s3, and msc://disk for a directory. The client reads its settings only once."""
    folder = tmp_path_factory.mktemp("s3")
    (folder / "disk").mkdir()
    variables = {"MSC_CONFIG": str(folder / "msc.json"), "AWS_EC2_METADATA_DISABLED": "true"}
    with patch.dict(os.environ, variables), running_server(folder) as server:
        disk = {"storage_provider": {"type": "file", "options": {"base_path": f"{folder}/disk"}}}
        profiles = {"s3": server.profile(), "disk": disk}
        (folder / "msc.json").write_text(json.dumps({"profiles": profiles}))
        yield server


@pytest.fixture
def s3(_server):
    yield _server
    _server.relay.restore()
    storage_client._outages.clear()


@pytest.fixture
def on_s3(s3):
    """A new --save on the server."""
    return f"msc://s3/{uuid4().hex}"


@pytest.fixture(params=["s3", "disk"])
def save(request, s3):
    """A new --save with each of the client's providers."""
    return f"msc://{request.param}/{uuid4().hex}"
