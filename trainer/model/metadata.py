"""The description of a job's model, without torch: from a cache, or a process of its own.

An entry of the cache is named by a digest of the request, of megatron-core's version and of the
code that measures. It holds as long as the files that a provider imported are unchanged.
"""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib.metadata import version
from math import gcd
from pathlib import Path

import msgspec
from xxhash import xxh3_64_hexdigest

from everstep.ntp.layout.model_metadata import NOT_IN_FLOAT64, ModelMetadata, ModelRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.model.request import Request, request_of
from everstep.trainer.script import snapshot

INSPECTION = "everstep.trainer.inspection.model"
USUAL_BLOCKS = 4
"""With more, each token of an adopted expert travels to more slots, for little more balance."""


class Checked(msgspec.Struct, frozen=True):
    """The largest relative differences between `degree` and degree 1 in so many `steps`."""

    degree: int
    steps: int
    loss: float
    gradient: float


class Answer(msgspec.Struct, frozen=True):
    """What the process found. `files` are a provider's, with their digests."""

    description: ModelMetadata | None = None
    checked: Checked | None = None
    files: dict[str, str] = {}
    refusal: str | None = None


def model_metadata(config: RunConfig, *, checked: bool = False) -> ModelMetadata:
    """The model of a job; measuring it takes seconds, once. `checked`: it has passed
    `trainer.inspection.check`. Raises ModelRefused."""
    return metadata_of(request_of(config), checked).freezing(config.train.freeze)


def sharded(config: RunConfig) -> ModelMetadata:
    """The model in the atoms that slots own."""
    model, parallel = model_metadata(config), config.parallel
    is_cut = parallel.split_kv_groups or model.counts.kv_groups < parallel.tensor
    return (model.by_heads() if is_cut else model).by_blocks(expert_blocks(config))


def expert_blocks(config: RunConfig) -> int:
    """The atoms of an expert."""
    parallel = config.parallel
    usual = gcd(USUAL_BLOCKS, model_metadata(config).most_blocks) if parallel.shares_experts else 1
    return parallel.expert_atoms or usual


def metadata_of(request: Request, checked: bool = False) -> ModelMetadata:
    """The same for any model."""
    description = _described(_encoded(request), checked).description
    assert description is not None
    return description


def provider_files(config: RunConfig, checked: bool) -> list[str]:
    """The files that the provider of a job's model imported when the model was measured."""
    return list(_described(_encoded(request_of(config)), checked).files)


def inspect_model(config: RunConfig, check: bool = True) -> Answer:
    """Measure and check the model anew."""
    _described.cache_clear()
    return _measured(_encoded(request_of(config)), check)


def model_digest(model: ModelMetadata) -> str:
    """The same wherever a model has the same tensors and settings."""
    same = replace(model, sums_shared_keys=False, not_run=None)
    return xxh3_64_hexdigest(msgspec.json.encode(same))


def file_digest(path: str | Path) -> str:
    """That of a file's bytes, as the job's snapshot has them if there is one. Raises OSError."""
    return xxh3_64_hexdigest(snapshot.source(path))


def _encoded(request: Request) -> bytes:
    """Fast paths change no tensor, and are off where a model is measured."""
    options = {n: v for n, v in request.options.items() if n not in NOT_IN_FLOAT64}
    return msgspec.json.encode(msgspec.structs.replace(request, options=options), order="sorted")


@cache
def _described(request: bytes, check: bool) -> Answer:
    for entry in _entries(request):
        with suppress(OSError, ValueError):
            known = msgspec.json.decode(entry.read_bytes(), type=Answer)
            holds = all(file_digest(path) == digest for path, digest in known.files.items())
            is_ours = entry.stat().st_uid == os.getuid()
            if holds and is_ours and known.description and (known.checked or not check):
                return known
    answer = _measured(request, check)
    if answer.description is None or answer.refusal:
        raise ModelRefused(answer.refusal)
    return answer


def _measured(request: bytes, check: bool) -> Answer:
    function, doing = ("checked", "checking") if check else ("measured", "measuring")
    try:
        answer = run_in_subprocess(
            f"{INSPECTION}:{function}", request, Answer, f"{doing} the model"
        )
    except ModelRefused as error:
        answer = Answer(refusal=str(error))
    for entry in _entries(request):
        with suppress(OSError):
            entry.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=entry.parent, delete=False) as file:
                file.write(msgspec.json.encode(answer))
            Path(file.name).replace(entry)
            break
    return answer


def _entries(request: bytes) -> list[Path]:
    """Where the answer may be kept: the first place that can be written."""
    rooms = ("ntp/model", "trainer/inspection", "trainer/model", "trainer/script")
    code = sorted(file for room in rooms for file in Path(__file__).parents[2].glob(f"{room}/*.py"))
    facts = [*map(file_digest, code)]
    with suppress(ImportError):
        facts.append(version("megatron-core"))
    if b'"provider":null' not in request:
        # The same name may be another module from elsewhere.
        facts += [str(Path.cwd()), os.environ.get("PYTHONPATH", ""), sys.prefix]
    name = f"{xxh3_64_hexdigest(request + repr(facts).encode())}.json"
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111
    scratch = Path(os.environ.get("TMPDIR", "/tmp"), f"everstep-models-{os.getuid()}")
    return [Path(home, "everstep/models", name), scratch / name]
