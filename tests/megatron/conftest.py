import pytest

pytest.register_assert_rewrite("tests.megatron.support")

from tests.gpu.conftest import _gpus  # noqa: E402
from tests.gpu.stock_megatron.conftest import stock  # noqa: E402
from tests.megatron.support.background import etcd, job  # noqa: E402
from tests.megatron.support.nodes import environment  # noqa: E402

__all__ = ["_gpus", "environment", "etcd", "job", "stock"]
