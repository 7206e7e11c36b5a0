"""The imports that a new fork server makes for the workers."""

import everstep.trainer.megatron_loop.rank.error_reports
import everstep.trainer.megatron_loop.rank.generation
import everstep.trainer.megatron_loop.worker.supervisor
from everstep.trainer.megatron_loop.worker.shared_imports import import_for_job

import_for_job()

__all__ = ["everstep"]
