"""The imports that a new fork server makes for the workers."""

import everstep.trainer.rank.error_reports
import everstep.trainer.rank.generation
import everstep.trainer.worker.supervisor
from everstep.trainer.worker.shared_imports import import_for_job

import_for_job()

__all__ = ["everstep"]
