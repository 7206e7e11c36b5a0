"""The process that measures and checks a model: a request in, and an answer as its last line."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path

import msgspec
from msgspec import structs

from everstep.ntp.layout.description import ModelRefused
from everstep.ntp.model.measure import measure
from everstep.trainer.model.check import check, in_copies
from everstep.trainer.model.described import Answer, file_digest
from everstep.trainer.model.provider import definition_of, settings_of
from everstep.trainer.model.request import Request
from everstep.trainer.step.megatron_import import import_megatron


def main(checks: bool) -> None:
    """Answer the request on standard input."""
    found = answer(sys.stdin.buffer.read(), checks)
    print(f"\n{msgspec.json.encode(found).decode()}", flush=True)
    # Python takes seconds for its own way out once torch is imported.
    os._exit(0)


def answer(encoded: bytes, checks: bool) -> Answer:
    """Measure a model, and check it if so asked. A provider runs in copies of this process only."""
    import_megatron()
    request, found = msgspec.json.decode(encoded, type=Request), Answer()
    try:
        (found,) = in_copies(1, lambda _: _measured(request))
        return structs.replace(found, checked=check(request)) if checks else found
    except ModelRefused as error:
        return structs.replace(found, refusal=str(error))


def _measured(request: Request) -> Answer:
    before = set(sys.modules)
    model = definition_of(request)
    description = measure(model)
    if request.provider is None:
        return Answer(description)
    package = request.provider.partition(":")[0].partition(".")[0]
    files = {
        path: file_digest(path)
        for name, module in list(sys.modules.items())
        if Path(path := getattr(module, "__dict__", {}).get("__file__") or "").is_file()
        and (
            name.partition(".")[0] == package
            or (name not in before and not path.startswith((sys.prefix, sys.base_prefix)))
        )
    }
    return Answer(replace(description, settings=settings_of(model)), files=files)
