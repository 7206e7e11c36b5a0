"""The imports that the fork server makes for the workers of Megatron's loop.

An import in the fork server must not start threads or initialize CUDA. Megatron's import does so in
version 0.21, and with Transformer Engine. In that case the fork server imports only torch, and each
worker's standby process imports Megatron.
"""

import everstep.trainer.megatron_loop.supervisor
from everstep.trainer.megatron_loop.adapter.slow_imports import import_torch, import_training
from everstep.trainer.model.megatron_import import may_precede_fork
from everstep.trainer.script import snapshot

# Megatron may be the user's checkout, and a fork server may be replaced long after the job's start.
snapshot.install()
if may_precede_fork(import_training):
    import_training()
elif may_precede_fork(import_torch):
    import_torch()

__all__ = ["everstep"]
