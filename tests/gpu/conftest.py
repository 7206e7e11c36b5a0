import os

import pytest

from tests.emulator.build import CannotEmulate, built_library


@pytest.fixture(scope="session", autouse=True)
def _emulator():
    """Without a compiler, or with a CUDA build of torch, these tests are skipped. CI fails."""
    try:
        built_library()
    except CannotEmulate as error:
        if os.environ.get("CI"):
            raise
        pytest.skip(f"Megatron's loop and the CUDA code are not tested. {error}")
