"""What the test harness needs from the emulator. tests/stub_gpus/level.py has the same names."""

from contextlib import contextmanager
from importlib import import_module

from everstep.trainer.tools.emulator.build import built_library
from tests.emulator.trace import traced

__all__ = ["importing_before_fork", "traced", "variables"]


def variables():
    """Build the emulator, which needs no environment variables of its own."""
    built_library()
    return {}


@contextmanager
def importing_before_fork():
    """Children of this process can use CUDA, even if an import in this block initializes it."""
    yield
    import_module("everstep.trainer.tools.emulator.torch_python").forget_initialization()
