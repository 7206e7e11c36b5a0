"""A run's configuration -> the controllers, agents and workers that carry it out.

`run_job` runs a whole job on this machine, with a live view.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import socket
import sys
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import yaml
from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.checkpoint.owner import FolderTaken, Owner
from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.network import Network, NetworkRefused
from everstep.elastic.faults.schema import Fault, dump_faults
from everstep.elastic.launch.local import RunResult, run_local
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.signals import outlive_terminal
from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.metrics.curves import TOOLS
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.memory import adoption_problem, full_team_problem
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.output import log_error
from everstep.elastic.run_files.run_dir import (
    CODE_FILE,
    RunDirTaken,
    claim,
    clear,
    held,
    release,
    reopen,
    write_missing,
)
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import EtcdMissing
from everstep.trainer.cli.console import console
from everstep.trainer.cli.exit_codes import ExitCode
from everstep.trainer.config.payload import Payload
from everstep.trainer.config.run import RunConfig
from everstep.trainer.data.samples import check_vocabulary, copies_of, open_samples, open_validation
from everstep.trainer.launch.job_code import final_code, keep_code
from everstep.trainer.launch.preflight import Start, missing, whole_job
from everstep.trainer.launch.resume import (
    DRAW,
    NotResumable,
    Resumable,
    Unreadable,
    hindrances,
    look,
    padded_as_before,
)
from everstep.trainer.launch.script_job import tried
from everstep.trainer.launch.stored_text import as_trained
from everstep.trainer.model.apart import apart
from everstep.trainer.model.described import described, model_digest, provider_files
from everstep.trainer.model.job_shape import flops_per_token, job_shape
from everstep.trainer.model.mathematics import mathematics
from everstep.trainer.script import snapshot
from everstep.trainer.step.worker_entry import worker_main

PASSWORD = "EVERSTEP_STORE_PASSWORD"
"""Environment variable in which the launcher passes a password of the configuration on."""
REFUSALS = (OtherJob, NetworkRefused, EtcdMissing, StoreRefused, StoreUnavailable)
"""What keeps a run on etcd from starting."""
NOTHING: Final = Resumable()


class Existing(Enum):
    """What becomes of a run that is in the directory of a new one."""

    GO_ON = auto()
    REFUSE = auto()
    REPLACE = auto()


class RunRefused(ValueError):
    """A run cannot start as it was asked for; the message gives the reason and the remedy."""


def run_job(
    config: RunConfig,
    faults: tuple[Fault, ...],
    run_dir: Path,
    title: str,
    *,
    existing: Existing = Existing.GO_ON,
) -> RunResult:
    """Run a job on this machine, and show it on the terminal under `title`.

    `existing`: what becomes of a run that is in `run_dir`. Raises RunRefused if the job cannot
    start.
    """
    outlive_terminal()
    with contextlib.ExitStack() as holding:
        holding.callback(snapshot.release)
        try:
            # A directory that is not there yet is made once all else is in order.
            is_there = run_dir.exists()
            if is_there:
                holding.enter_context(held(run_dir))
            start, found = whole_job(config, faults, run_dir), NOTHING
            problems = missing(start)
            try:
                if existing is not Existing.REPLACE:
                    found = look(config, run_dir, new=existing is Existing.REFUSE)
            except Unreadable as error:
                # What keeps it from being written to is said already, and mostly the same.
                problems = problems or [str(error)]
            except NotResumable as error:
                problems.append(str(error))
            config = padded_as_before(config, found)
            run = checked_run(dataclasses.replace(start, config=config), problems, found)
            if found.is_done(config):
                reason = f"all {config.train.steps} steps were committed before"
                return RunResult("completed", reason, read_summary(run_dir))
            if not is_there:
                holding.enter_context(held(run_dir))
            if existing is Existing.REPLACE:
                clear(run_dir)
            if run.checkpoint.is_on:
                owner = _owner(run)
                holding.callback(owner.remove)
                owner.claim(print)
                holding.enter_context(owner.renewed())
            return _run(run, config, found, title)
        except (RunDirTaken, FolderTaken) as error:
            raise RunRefused(str(error)) from None


def _owner(run: RunSpec) -> Owner:
    """A run as the owner of its location. It has the same name when it is started again, so that it
    does not wait for itself: its directory has one launcher at a time."""
    location, run_dir = run.checkpoint.location, run.run_dir.resolve()
    who = f"job {run.job} in {run_dir} on {socket.gethostname()}"
    is_within = "://" not in location and Path(location).resolve().is_relative_to(run_dir)
    return Owner(location, "run" if is_within else xxh3_64_hexdigest(os.fsencode(who)), who)


def _run(run: RunSpec, config: RunConfig, found: Resumable, title: str) -> RunResult:
    """Run a job whose directory is held. Raises RunRefused if it cannot start after all."""
    from everstep.trainer.cli.live import view

    run_dir = run.run_dir
    run = going_on(run, config, found)
    try:
        reopen(run_dir) if found.earlier else claim(run_dir)
        try:
            write_missing(run_dir, run.inputs)
            if run.code is not None:
                run.code.save(run_dir)
        except OSError:
            # The run itself does without them, and writes them once it can.
            if config.store.kind != "memory":
                raise
    except OSError as error:
        raise RunRefused(str(error)) from None
    with view(console(), title, config.parallel, config.train.steps) as listener:
        if sentence := found.describe(run_dir):
            listener("launcher", {"says": sentence})
        try:
            if config.store.kind == "memory":
                return run_local(run, listener)
            return _run_on_etcd(run, config, listener)
        except REFUSALS as error:
            release(run_dir)
            raise RunRefused(str(error)) from None
        except Exception as error:
            return RunResult("failed", log_error(error, run.logs), {})


def going_on(run: RunSpec, config: RunConfig, found: Resumable) -> RunSpec:
    """The run as it goes on from what was found, with the files that it keeps in its directory."""
    if found.ignored:
        ignore = config.checkpoint.model_copy(update={"ignore": found.ignored})
        config = config.model_copy(update={"checkpoint": ignore})
        run = dataclasses.replace(run, checkpoint=ignore.under(run.run_dir))
    settings = all_settings(config)
    inputs = _inputs(settings, run.faults) | {"model.json": msgspec.json.encode(described(config))}
    restart = found.restart(settings, run.code)
    if changed := found.changed_code(run.code):
        print(
            f"WARNING: the code changed since this run last started: {', '.join(few(changed))}. "
            "It resumes with the new code.",
            file=sys.stderr,
        )
    return dataclasses.replace(run, shape=found.shaped(run.shape), inputs=inputs, restart=restart)


def checked_run(start: Start, problems: Sequence[str], found: Resumable = NOTHING) -> RunSpec:
    """What every process of the run gets. Raises RunRefused with the `problems` that are known
    already, and those of the data and of what was found.

    The data are read here once, so that missing ones are refused before any process starts.
    """
    problems = list(problems)
    try:
        run = _run_spec(start.config, start.faults, start.run_dir)
        problems += hindrances(found, start.config, run.settings, start.run_dir)
        if problem := full_team_problem(run.shape):
            problems.append(f"parallel.expert: {problem}; set it, or parallel.pipeline, to more")
        elif problem := adoption_problem(run.shape):
            print(f"WARNING: {problem}", file=sys.stderr)
        if start.config.checkpoint.initial and not problems:
            _check_initial(start.config, run, found)
    except (ValueError, OSError) as error:
        problems.append(str(error))
    if problems:
        raise RunRefused("\n".join(problems))
    return run


def _check_initial(config: RunConfig, run: RunSpec, found: Resumable) -> None:
    """Raises ModelRefused if the run needs its initial weights, and cannot use them."""
    if found.newest or list_checkpoints(run.checkpoint.location):
        return
    question = msgspec.json.encode((config.model_dump_json(), described(config).tensors))
    function = "everstep.trainer.weights.initial:examined"
    apart(function, question, type(None), f"fetching and checking {config.checkpoint.initial}")


def _run_spec(config: RunConfig, faults: tuple[Fault, ...], run_dir: Path) -> RunSpec:
    """What every process of the run gets. Raises ValueError or OSError for missing data."""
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


def all_settings(config: RunConfig) -> dict[str, Any]:
    """All settings but a password, by section."""
    dumped = config.model_dump(mode="json")
    dumped["store"].pop("password")
    return dumped


def _inputs(settings: Mapping[str, Any], faults: tuple[Fault, ...]) -> dict[str, bytes]:
    """The configuration and the faults, as files of the run's directory.

    There the processes of the run read them, whatever becomes of the files that the user gave.
    """
    inputs = {"config.yaml": yaml.safe_dump(dict(settings), sort_keys=False).encode()}
    if faults:
        inputs["faults.yaml"] = dump_faults(faults).encode()
    return inputs


def _run_on_etcd(run: RunSpec, config: RunConfig, listener: Listener) -> RunResult:
    """Run on this machine with etcd; each controller and agent is a process of its own."""
    # gRPC takes longer to import than all that a run without etcd needs.
    from everstep.elastic.launch.process_keeper import ProcessSpec
    from everstep.elastic.launch.processes import run_processes

    password = config.store.password
    environment = {PASSWORD: password.get_secret_value()} if password is not None else {}
    if run.code is not None:
        # In a private network they are in another user namespace, and cannot read our memory.
        environment[snapshot.ARCHIVE] = str(run.run_dir.absolute() / CODE_FILE)
    shared = [str(run.run_dir / "config.yaml"), "--run-dir", str(run.run_dir)]
    if password is not None:
        shared += ["--set", f"store.password_env={PASSWORD}"]
    if run.faults:
        # The launcher was allowed to, be it because it starts an etcd of the run's own.
        shared += ["--faults", str(run.run_dir / "faults.yaml"), "--set", "faults.allowed=true"]

    def make_specs(endpoints: tuple[str, ...], network: Network) -> list[ProcessSpec]:
        where = ["--set", f"store.endpoints={json.dumps(endpoints)}"]

        def line(command: str, *arguments: str) -> tuple[str, ...]:
            return (sys.executable, "-m", "everstep", command, *shared, *where, *arguments)

        def agent(node: int) -> ProcessSpec:
            own = ["--node", str(node), "--host", network.address(node)]
            if first := config.metrics.agent_port:
                # Nodes that share a host cannot share a port.
                own += ["--set", f"metrics.agent_port={first + node}"]
            command = (*network.inside(node), *line("agent", *own))
            return ProcessSpec(
                f"agent{node}",
                command,
                frozenset({ExitCode.COMPLETED, ExitCode.UNDRAINED, ExitCode.SAVED}),
            )

        # The launcher has the figures of the job, whoever leads it.
        silent = ("--set", "metrics.port=0")
        names = [f"controller{number}" for number in range(config.store.controllers)]
        nodes = sorted({device.node for device in run.devices})
        return [
            *(ProcessSpec(name, line("controller", "--name", name, *silent)) for name in names),
            *(agent(node) for node in nodes),
        ]

    return run_processes(run, config.store, make_specs, environment, listener)
