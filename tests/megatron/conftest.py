import pytest

from tests.gpu.conftest import _gpus
from tests.gpu.stock_megatron.conftest import stock

pytest.register_assert_rewrite("tests.megatron.support")

__all__ = ["_gpus", "stock"]
