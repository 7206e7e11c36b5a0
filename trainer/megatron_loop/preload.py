"""What the fork server imports for the workers of Megatron's loop.

An import must not start threads or CUDA here. Where Megatron's does, as in version 0.21 or with
Transformer Engine, each worker's standby process makes it instead, and finds torch's part done.
"""

import everstep.trainer.megatron_loop.supervisor
from everstep.trainer.megatron_loop.adapter.imports import import_torch, import_training
from everstep.trainer.model.megatron_import import may_precede_fork
from everstep.trainer.script import snapshot

# Megatron may be the user's checkout, and a fork server may be replaced long after the job's start.
snapshot.install()
if may_precede_fork(import_training):
    import_training()
elif may_precede_fork(import_torch):
    import_torch()

__all__ = ["everstep"]
