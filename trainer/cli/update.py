"""``everstep update``, which gives a running job new settings, arguments or code."""

from __future__ import annotations

from typing import Annotated
from uuid import uuid4

import typer

from everstep.trainer.cli.options import ExistingRun, refusing


def update(
    run_dir: ExistingRun,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- FLAGS]",
            help="New flags for the script. Each flag is added, or replaces "
            "the flag of the same name.",
            show_default=False,
        ),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Change a setting. You can repeat this option.",
        ),
    ] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="Replace the script's whole command line with FLAGS.")
    ] = False,
    keep_code: Annotated[
        bool,
        typer.Option(
            "--keep-code",
            help="Keep the job's current code, and ignore edits to the script and its modules.",
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check and show the update, but do not apply it.")
    ] = False,
) -> None:
    """Change the learning rate, data blend or other settings of a running job.

    Operating settings change without a pause, and leave the code alone: `notify.*`, `spike.*`,
    `rerun.*` but for `enabled` and `transient_window_seconds`, every `*_timeout_seconds` but those
    of probes and of the start, checkpoint.timeout_seconds, `health.progress_*`,
    health.max_recoveries, health.max_fruitless_recoveries, cluster.least_gain,
    cluster.device_memory_bytes, megatron.stateless_saves, and megatron.protection (`auto` or
    `trusted`). The last two restart ranks that have given up their snapshots.

    The ranks restart for flags, code, script.path, parallel.min_replicas, train.batch_tolerance,
    megatron.damaged_replicas, megatron.max_snapshot_overhead, megatron.network_gbps and
    megatron.warm_up. One worker checks such a change while the job trains. If the first iterations
    with it fail, the job returns to its old command, and takes no other setting of that update.
    Any other setting needs `everstep stop` and `everstep resume --set`. A resume keeps the updates.

    For example: `everstep update RUN_DIR -- --lr 1e-4`. The job also picks up edits to its script
    and modules, and the command names those files. The check runs the new command on a CPU up to
    its call of `pretrain`. The ranks then restart from their snapshots in host memory.

    The result equals a resume with `--override-opt-param-scheduler`, except that new Adam betas and
    `--adam-eps` take effect too. After a change of the blend or of `--train-iters`, Megatron builds
    new data indexes, and continues at its count of consumed samples. To remove a flag, give
    `--replace` and the complete new list. To take an update back, send another.

    The exit code is 0 if the update was applied or changed nothing, 2 if it was refused, and 4 if
    the job reverted it or ended first.
    """
    from everstep.elastic.protocol.updates import UpdateRequested
    from everstep.trainer.config.file import name_in
    from everstep.trainer.launch.exit_codes import ExitCode
    from everstep.trainer.operations.running_job import RunningJob
    from everstep.trainer.operations.settings import asked_settings, change_settings
    from everstep.trainer.operations.update import update_job

    id = uuid4().hex[:8]
    code = ExitCode.COMPLETED
    with refusing(ValueError, OSError):
        job = RunningJob(run_dir)
        operating = asked_settings(job, overrides or ())
        others = tuple(it for it in overrides or () if name_in(it) not in operating)
        if arguments or replace or others or not operating:
            if job.config.megatron.why_no_hooks:
                # Only a committed step could show that an update works.
                raise ValueError(
                    f"The job in {run_dir} cannot be updated, because everstep only restarts its "
                    "command. Stop the job, and start it with the new command."
                )
            flags = tuple(arguments or ())
            code = update_job(job, UpdateRequested(id, flags, replace, others, keep_code, dry_run))
        if operating and not code:
            code = change_settings(job, operating, is_dry_run=dry_run)
    raise typer.Exit(code)
