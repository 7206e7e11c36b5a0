"""Modules that the fork server imports for a script, in addition to `step.preload`."""

import sys
from contextlib import suppress
from importlib import import_module

from everstep.trainer.model.megatron_import import may_precede_fork


def import_training() -> None:
    """Import Megatron-LM's `megatron.training` package, if it is installed."""
    with suppress(ImportError):
        import_module("megatron.training")


if "megatron.core" in sys.modules and may_precede_fork(import_training):
    import_training()
