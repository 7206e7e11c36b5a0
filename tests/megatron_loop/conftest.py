import pytest

from tests.stock.conftest import stock

pytest.register_assert_rewrite("tests.megatron_loop.guests", "tests.megatron_loop.jobs")

__all__ = ["stock"]
