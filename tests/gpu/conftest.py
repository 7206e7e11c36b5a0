import pytest

from everstep.trainer.tools.emulator.build import CannotEmulate
from tests.emulator.environment import level


@pytest.fixture(scope="session", autouse=True)
def _gpus():
    """These tests are never skipped, as a suite would then pass without a Megatron job."""
    try:
        level().variables()
    except CannotEmulate as error:
        message = f"Megatron jobs and the CUDA code cannot be tested. {error}"
        raise pytest.fail.Exception(message, pytrace=False) from None
