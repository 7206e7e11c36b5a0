"""The first imports of a fork server with emulated GPUs.

Transformer Engine initializes CUDA when it is imported, so the product has each worker import it.
That would take most of the time of a test. Here it is imported once, in a way that leaves CUDA
usable after a fork.
"""

from contextlib import suppress
from importlib import import_module

from everstep.trainer.model.megatron_import import import_megatron
from tests.emulator.environment import level

with level().importing_before_fork():
    import_megatron()
    with suppress(ImportError):
        import_module("megatron.training")
