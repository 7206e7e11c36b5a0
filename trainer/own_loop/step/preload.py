"""Modules that the fork server imports before it forks workers, because they take seconds to load.

These imports must not start threads or initialize CUDA.
"""

import numpy.random

import everstep.trainer.own_loop.step.worker_life
from everstep.trainer.model.megatron_import import import_megatron, may_precede_fork
from everstep.trainer.script import code_archive

# Megatron may be the user's checkout, and a fork server may be replaced long after the job's start.
code_archive.install()
if may_precede_fork(import_megatron):
    import_megatron()
else:
    print("Importing megatron-core initializes CUDA here, so each worker imports it.", flush=True)

__all__ = ["everstep", "numpy"]
