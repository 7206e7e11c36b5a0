"""Inspects a model's tensors and tests its sharding, in a subprocess of the launcher."""

from __future__ import annotations

import sys
from dataclasses import replace
from pkgutil import resolve_name

import msgspec
from msgspec import structs

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.measure import measure
from everstep.trainer.inspection.copies import in_forked_children
from everstep.trainer.own_loop.inspection.check import check
from everstep.trainer.own_loop.model.metadata import Answer, file_digest
from everstep.trainer.own_loop.model.provider import definition_of, settings_of
from everstep.trainer.own_loop.model.request import Request
from everstep.trainer.script import code_archive


def measured(question: bytes) -> Answer:
    """Return the metadata, such as tensor shapes, of the model in a JSON-encoded Request."""
    return _measured(msgspec.json.decode(question, type=Request))


def checked(question: bytes) -> Answer:
    """Test a model with uneven TP shards, and return the outcome with the model's metadata.

    `question` is a JSON-encoded `Request`, which describes the model.
    """
    request = msgspec.json.decode(question, type=Request)
    found = Answer()
    if request.script:
        # Import this once, instead of in every child process.
        resolve_name("everstep.trainer.own_loop.step.script_preload")
    try:
        (found,) = in_forked_children(1, lambda _: _measured(request))
        return structs.replace(found, checked=check(request))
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
        if code_archive.exists(path := getattr(module, "__dict__", {}).get("__file__") or "")
        and (
            name.partition(".")[0] == package
            or (name not in before and not path.startswith((sys.prefix, sys.base_prefix)))
        )
    }
    if request.script:
        files[request.script.path] = file_digest(request.script.path)
    return Answer(replace(description, settings=settings_of(model)), files=files)
