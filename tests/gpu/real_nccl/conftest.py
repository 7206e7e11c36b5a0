import pytest
import torch

from tests.gpu.stock_megatron.conftest import stock

pytest.register_assert_rewrite("tests.megatron.support", "tests.gpu.real_nccl.bare_ranks")

__all__ = ["stock"]


@pytest.fixture(scope="session", autouse=True)
def _cuda_build():
    if not torch.version.cuda:
        pytest.fail("These tests need torch's CUDA build. Run `make test-real-nccl`.")
