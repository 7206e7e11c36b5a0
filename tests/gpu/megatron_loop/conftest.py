import pytest

from tests.gpu.stock_megatron.conftest import stock

pytest.register_assert_rewrite("tests.gpu.megatron_loop.guests", "tests.gpu.megatron_loop.jobs")

__all__ = ["stock"]
