"""Builds the `RunSpec` of a job on everstep's loop, after checking its data and model."""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.metrics.scalar_log import TOOLS
from everstep.trainer.config.payload import Payload
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.job_code import final_code, keep_code
from everstep.trainer.launch.run_spec import common_spec, for_workers
from everstep.trainer.own_loop.config.changes import paths_of
from everstep.trainer.own_loop.config.restaging import restaged
from everstep.trainer.own_loop.controller.job import OwnLoopFactory
from everstep.trainer.own_loop.controller.stage_updates import Staging
from everstep.trainer.own_loop.data.identity import fingerprints
from everstep.trainer.own_loop.data.samples import (
    check_vocabulary,
    copies_of,
    open_samples,
    open_validation,
)
from everstep.trainer.own_loop.launch.resume import (
    DRAW,
)
from everstep.trainer.own_loop.launch.script_job import tried
from everstep.trainer.own_loop.launch.stored_text import as_trained
from everstep.trainer.own_loop.model.metadata import model_digest, model_metadata, provider_files
from everstep.trainer.own_loop.model.resume_invariants import stored_settings
from everstep.trainer.own_loop.model.revisions import has_fixed_microbatches
from everstep.trainer.own_loop.step.worker_entry import worker_main


def run_spec(config: RunConfig, faults: tuple[Fault, ...], run_dir: Path) -> RunSpec:
    """Build the `RunSpec`: open the data, get the model's sizes and snapshot the user's code.

    Raises ValueError or OSError if the data, the model or the code cannot be used.
    """
    keep_code(config)
    config = as_trained(config, run_dir)
    checked = config.model.check and not config.model.is_plain
    preload, metrics = (
        ["everstep.trainer.own_loop.step.preload", "everstep.trainer.cli.main"],
        tuple[str, ...](),
    )
    imported, search_path, reads_ahead = tuple[str, ...](), tuple(sys.path), True
    if config.script.path:
        found = tried(config, checked)
        corpus, metrics, reads_ahead = found.data, found.metrics, not found.loss_draws
        imported, search_path = found.files, found.search_path
        copies = {"data.valid": found.valid} if found.valid else {}
        preload.append("everstep.trainer.own_loop.step.script_preload")
    else:
        corpus, copies = checked_data(config)
    model = model_metadata(config, checked=checked)
    code = final_code([*imported, *provider_files(config, checked)], search_path)
    train = config.train.model_copy(update={"fixed_microbatches": has_fixed_microbatches(config)})
    if train.fixed_microbatches and train.global_batch_size < train.micro_batch_size * (
        groups := config.parallel.replicas // config.parallel.context
    ):
        print(
            "WARNING: Some GPUs are idle, because the model's loss needs whole microbatches, and a "
            f"step has fewer than the {groups} that can be computed at once. Lower "
            "train.micro_batch_size.",
            file=sys.stderr,
        )
    # Reuse the fingerprint of a text file instead of reading the file again.
    sources = {config.data.path: corpus} if config.data.kind == "text" and config.data.path else {}
    sources |= fingerprints(config, (path for path in paths_of(config) if path not in sources))
    payload = Payload(
        config=for_workers(config.model_copy(update={"train": train}), run_dir),
        corpus=corpus,
        copies=copies,
        model=model_digest(model),
        metrics=metrics,
        reads_ahead=reads_ahead,
        sources=sources,
    )
    return replace(
        common_spec(config, faults, run_dir, worker_main, payload, code),
        preload=tuple(preload),
        settings=stored_settings(config, corpus, sources) | {DRAW: "counters"},
        scalar_logs=tuple(tool for tool in TOOLS if getattr(config.train, tool)),
        create_job=OwnLoopFactory(Staging(partial(restaged, payload.config))),
    )


def checked_data(config: RunConfig) -> tuple[str, dict[str, str]]:
    """Open the data of all training stages, and return its fingerprint and its per-file digests.

    Workers receive both in `Payload`, as `corpus` and `copies`. Call this only for a job without a
    training script. Raises ValueError or OSError if the data cannot be used.
    """
    samples = open_samples(config)
    copies = copies_of(samples, open_validation(config))
    for length in {stage.seq_length for stage in config.train.stages} - {None}:
        open_validation(config, length)
    check_vocabulary(config.data, config.model.vocab_size, config.train)
    return samples.fingerprint, copies
