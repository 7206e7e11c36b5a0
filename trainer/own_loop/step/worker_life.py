"""The life cycle of a worker process around its training steps (`trainer.own_loop.step.loop`).

A worker waits for a plan, adopts it, and runs steps until the job is done, a commit vote agrees on
a pause, or something fails. Then it waits for the next plan. A worker never restarts anything
itself.
"""

from __future__ import annotations

import os
from functools import partial
from multiprocessing.connection import Connection

from setproctitle import setproctitle

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.faults.in_worker import FaultHook
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.elastic.worker.link import AgentLink
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.comm.communicator import GroupSettings
from everstep.ntp.uneven.comm.nccl import failed_allocation
from everstep.ntp.uneven.comm.process_groups import ProcessGroups, is_connection_error
from everstep.trainer.burn_in.admission import accelerator_name, find_defect, in_training
from everstep.trainer.config.payload import Payload
from everstep.trainer.model.megatron_import import import_megatron
from everstep.trainer.own_loop.checkpoint.faults import SaveFaults
from everstep.trainer.own_loop.checkpoint.saved_job import SavedJob
from everstep.trainer.own_loop.checkpoint.saver import Saver
from everstep.trainer.own_loop.checkpoint.staging import new_memory
from everstep.trainer.own_loop.checkpoint.writer import Writer
from everstep.trainer.own_loop.model.metadata import model_digest, model_metadata
from everstep.trainer.own_loop.step.device import take_device
from everstep.trainer.own_loop.step.garbage import manual_collection
from everstep.trainer.own_loop.step.layout_switch import DTYPES
from everstep.trainer.own_loop.step.loop import StepLoop
from everstep.trainer.own_loop.step.update_check import begin_check
from everstep.trainer.own_loop.worker.runtime import StepAborted, Worker
from everstep.trainer.process.profiler import Profiler


class DataChanged(RuntimeError):
    """A worker found different data than the launcher did."""


def run_worker(connection: Connection, spec: WorkerSpec) -> None:
    """Run the main loop of a worker process, until the controller ends the job."""
    payload = Payload.model_validate_json(spec.payload)
    config = payload.config
    # The writer is forked first, while this process has no threads.
    writer = None
    if config.checkpoint.is_on:
        writer = Writer(new_memory(), spec.health.spawn_timeout_seconds)
    device, backend = take_device(spec.member.device, config)
    import_megatron()
    agent = AgentLink(connection)
    agent.on_check = partial(begin_check, payload, spec.member, agent.send)
    heartbeats = HeartbeatSender(
        spec.member, agent, spec.health.heartbeat_seconds, spec.health.slow_user_code_seconds
    )
    operation_seconds = spec.health.collective_timeout_seconds
    most_seconds_to_stop = spec.health.quiesce_timeout_seconds / 1.5
    if backend == "nccl":
        # NCCL may take this long to connect, and cannot be interrupted meanwhile.
        operation_seconds = min(operation_seconds, most_seconds_to_stop)
    settings = GroupSettings(
        backend,
        spec.host,
        spec.health.rebuild_timeout_seconds,
        operation_seconds,
        device,
    )
    groups = ProcessGroups(settings, heartbeats.log)
    worker = Worker(
        spec.member,
        agent,
        heartbeats,
        groups,
        device,
        config.train.steps,
        spec.clock,
        config.checkpoint.steps_between_saves,
        spec.token,
        most_seconds_to_stop,
    )
    faults = FaultHook(
        in_training(spec.faults),
        spec.member.device.node,
        spec.started_at,
        lambda fault, step, phase: worker.announce_fault(fault.id, step, phase),
    )
    worker.add_fault, worker.heal_fault = faults.add, faults.heal
    profiler = Profiler(spec, agent, has_gpu=device.type == "cuda")
    saver = None
    if writer is not None:
        job = SavedJob(config, payload.corpus, payload.sources)
        saver = Saver(
            job, writer, spec.member, agent.send, SaveFaults(faults, worker.machine, spec.clock)
        )
    steps = StepLoop(
        config,
        worker,
        spec,
        device,
        faults,
        saver,
        payload.metrics,
        payload.reads_ahead,
        payload.sources,
    )
    if steps.data.fingerprint != payload.corpus:
        raise DataChanged(
            f"The data has changed: it is {steps.data.fingerprint}, but was {payload.corpus} when "
            "the job started. Do not change the data files while the job runs."
        )
    if changed := sorted(dict(payload.copies.items() - steps.data.copies.items())):
        raise DataChanged(
            f"The contents of {', '.join(changed)} have changed since the job started. Do not "
            "change the data files while the job runs."
        )
    if payload.model not in (None, model_digest(model_metadata(config))):
        raise ModelRefused(
            "The model has changed since the job started. Do not change its provider or "
            "megatron-core while the job runs."
        )
    defect = find_defect(spec, config, DTYPES[config.train.dtype], device)
    worker.start(accelerator_name(device), defect)
    # Otherwise the title overwrites /proc/PID/environ, which tells whose process this is.
    os.environ.setdefault("SPT_NOENV", "1")
    with manual_collection() as collect_garbage:
        while True:
            setproctitle(f"everstep {config.job} {spec.member} waiting")
            try:
                if not worker.adopt_next():
                    break
                # The slot comes last, as nvidia-smi shows the end of a long title.
                position = f"rank {groups.world.rank()} {worker.machine.coordinate}"
                setproctitle(f"everstep {config.job} {spec.member} {position}")
                steps.run(collect_garbage, profiler)
            except Exception as error:
                steps.training.abandon()
                if message := failed_allocation(error):
                    raise MemoryError(f"NCCL could not allocate its buffers: {message}") from error
                if not isinstance(error, StepAborted) and not is_connection_error(error):
                    raise
                worker.interrupted(error)
    groups.close()
