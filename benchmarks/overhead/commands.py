"""The command lines that train a job with everstep or Megatron. Each writes its job file first."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from pathlib import Path

from benchmarks.overhead.jobs import JOB_FILE, SCALE, Job
from everstep.trainer.config.train import TrainConfig
from everstep.trainer.selftest.commands import EVERSTEP, everstep_command


def with_everstep(job: Job, folder: Path) -> list[str]:
    """Return the everstep command line, whose run directory is `folder / "run"`."""
    folder.mkdir(parents=True)
    (folder / JOB_FILE).write_text(json.dumps(job.everstep_config()))
    bucket_bytes = TrainConfig.model_fields["gradient_bucket_bytes"].default // SCALE
    program = ("-m", "benchmarks.overhead.metered_everstep") if job.is_counted else EVERSTEP
    overrides = [f"train.gradient_bucket_bytes={bucket_bytes}"]
    return everstep_command(folder / JOB_FILE, overrides, folder / "run", program)


def with_megatron(job: Job, folder: Path) -> list[str]:
    """Return the Megatron command line, which writes its results to `folder`."""
    folder.mkdir(parents=True)
    (folder / JOB_FILE).write_text(json.dumps(asdict(job)))
    return [sys.executable, "-m", "benchmarks.overhead.stock", str(folder)]
