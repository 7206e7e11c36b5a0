"""What the fork server imports beside `trainer.step.preload` for the workers of a script."""

import sys
from contextlib import suppress
from importlib import import_module

from everstep.trainer.model.megatron_import import may_precede_fork


def import_training() -> None:
    """Import Megatron-LM's own package, if it is there."""
    with suppress(ImportError):
        import_module("megatron.training")


if "megatron.core" in sys.modules and may_precede_fork(import_training):
    import_training()
