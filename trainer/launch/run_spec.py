"""From a job's configuration to the `RunSpec` that all of its processes get."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.metrics.curves import TOOLS
from everstep.trainer.config.payload import Payload
from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.samples import check_vocabulary, copies_of, open_samples, open_validation
from everstep.trainer.launch.job_code import final_code, keep_code
from everstep.trainer.launch.resume import (
    DRAW,
)
from everstep.trainer.launch.script_job import tried
from everstep.trainer.launch.stored_text import as_trained
from everstep.trainer.model.described import described, model_digest, provider_files
from everstep.trainer.model.job_shape import flops_per_token, job_shape
from everstep.trainer.model.mathematics import mathematics
from everstep.trainer.script import snapshot
from everstep.trainer.step.worker_entry import worker_main


def run_spec(config: RunConfig, faults: tuple[Fault, ...], run_dir: Path) -> RunSpec:
    """Open the data, measure the model and take the snapshot of the user's code.

    Raises ValueError or OSError if one of them cannot be used.
    """
    keep_code(config)
    config = as_trained(config, run_dir)
    checked = config.model.check and not config.model.is_plain
    preload, metrics = (
        ["everstep.trainer.step.preload", "everstep.trainer.cli.main"],
        tuple[str, ...](),
    )
    imported, search_path, reads_ahead = tuple[str, ...](), tuple(sys.path), True
    if config.script.path:
        found = tried(config, checked)
        corpus, metrics, reads_ahead = found.data, found.metrics, not found.loss_draws
        imported, search_path = found.files, found.search_path
        copies = {"data.valid": found.valid} if found.valid else {}
        preload.append("everstep.trainer.step.script_preload")
    else:
        samples = open_samples(config)
        corpus, copies = samples.fingerprint, copies_of(samples, open_validation(config))
        check_vocabulary(config.data, config.model.vocab_size)
    model = described(config, checked=checked)
    code = final_code([*imported, *provider_files(config, checked)], search_path)
    main = partial(snapshot.run_installed, code.archive, worker_main) if code else worker_main
    # Workers do not use the store, and how to reach it may differ between hosts.
    checkpoint = config.checkpoint.under(run_dir)
    sent = config.model_copy(
        update={
            "store": StoreConfig(),
            "checkpoint": checkpoint,
            "metrics": MetricsConfig(),
            "kubernetes": KubernetesConfig(),
        }
    )
    peak, shape = config.model.peak_flops, job_shape(config)
    return RunSpec(
        job=config.job,
        shape=shape,
        cluster=config.cluster,
        health=config.health,
        faults=faults,
        run_dir=run_dir,
        worker_main=main,
        preload=tuple(preload),
        payload=Payload(
            config=sent,
            corpus=corpus,
            copies=copies,
            model=model_digest(model),
            metrics=metrics,
            reads_ahead=reads_ahead,
        ).model_dump_json(),
        checkpoint=checkpoint,
        rerun=config.rerun,
        may_be_cut=config.faults.partitions and not config.store.endpoints,
        settings=mathematics(config, corpus) | {DRAW: "counters"},
        metrics=config.metrics,
        kubernetes=config.kubernetes,
        curves=tuple(tool for tool in TOOLS if getattr(config.train, tool)),
        flops_per_token=flops_per_token(config),
        peak_flops=peak * config.parallel.devices if peak is not None else None,
        code=code,
    )
