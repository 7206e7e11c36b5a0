"""Validates an `everstep update` of a job on everstep's loop, in a subprocess of a worker.

The data is therefore opened with the job's own working directory, environment and file systems.
"""

from __future__ import annotations

import json
import sys

import msgspec
from msgspec.structs import replace

from everstep.elastic.protocol.updates import CheckUpdate, UpdateChecked
from everstep.trainer.config.payload import Payload
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.config.changes import paths_of
from everstep.trainer.own_loop.config.restaging import restaged
from everstep.trainer.own_loop.config.updated import SOURCES, sources_of, with_update
from everstep.trainer.own_loop.data.identity import fingerprints
from everstep.trainer.own_loop.launch.run_spec import checked_data
from everstep.trainer.own_loop.model.fit import validated_metadata
from everstep.trainer.script import code_archive


def main() -> None:
    """Validate the `everstep update` request on standard input, and print the result as JSON."""
    code_archive.install()
    payload, order = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[str, CheckUpdate])
    checked = check_stages(Payload.model_validate_json(payload), order)
    print(f"\n{msgspec.json.encode(checked).decode()}")


def check_stages(payload: Payload, order: CheckUpdate) -> UpdateChecked:
    """Accept an `everstep update` request if its training stages pass a new job's checks."""
    checked = restaged(payload.config, order)
    if checked.update is None or not checked.changes:
        return checked
    config = with_update(payload.config, checked.update)
    try:
        validated_metadata(config)
        sources = _sources(config, payload.sources | sources_of(order.current))
    except (ValueError, OSError) as error:
        return UpdateChecked(checked.id, problem=str(error))
    settings = json.dumps(json.loads(checked.update.settings) | {SOURCES: sources})
    return replace(checked, update=replace(checked.update, settings=settings))


def _sources(config: RunConfig, known: dict[str, str]) -> dict[str, str]:
    """Open all training stages' data, and return its fingerprints. Raises ValueError or OSError."""
    if config.script.path:
        # No stage can change the data of a script.
        return {}
    checked_data(config)
    found = fingerprints(config, paths_of(config))
    for path, fingerprint in found.items():
        # All workers open the data again for an update.
        if known.get(path, fingerprint) != fingerprint:
            raise ValueError(
                f"{path} has changed since the job opened it, from {known[path]} to {fingerprint}. "
                "Restore it, and put the new data at another path."
            )
    return found
