"""Options that several commands have, and how they become a job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from everstep.trainer.cli.exit_codes import refuse

if TYPE_CHECKING:
    from everstep.elastic.faults.schema import Fault
    from everstep.trainer.config.run import RunConfig

ConfigFile = Annotated[Path, typer.Argument(help="YAML file with the job's configuration.")]
Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Override one key, as train.steps=100."),
]
FaultsFile = Annotated[
    Path | None, typer.Option(help="YAML file with failures to inject, for trying things out.")
]


def load_job(
    config: Path, overrides: list[str], faults: Path | None
) -> tuple[RunConfig, tuple[Fault, ...]]:
    from everstep.elastic.faults.checks import check_allowed, check_faults
    from everstep.elastic.faults.schema import FaultsError, load_faults
    from everstep.ntp.layout.description import ModelRefused
    from everstep.trainer.cli.script_job import use_checkout
    from everstep.trainer.config.file import ConfigError, load

    with refusing(ConfigError, FaultsError, ModelRefused):
        loaded = load(config, overrides)
        if loaded.script.path:
            use_checkout(loaded.script.path)
        injected = load_faults(faults) if faults is not None else ()
        check_allowed(injected, loaded.faults, loaded.store)
        check_faults(
            injected,
            loaded.parallel,
            loaded.cluster,
            loaded.train.steps,
            loaded.train.global_batch_size,
            loaded.store,
            loaded.checkpoint,
        )
    return loaded, injected


@contextmanager
def refusing(*kinds: type[Exception]) -> Iterator[None]:
    """Refuse the command with the message of such an error."""
    try:
        yield
    except typer.Exit:
        raise
    except kinds as error:
        refuse(str(error))
