"""Provides the metadata of a job's model without importing torch, from a cache or a subprocess.

A cache entry is named by a digest of the model's settings, megatron-core's version and the code
that measures models. It stays valid as long as the files that the model provider imported are
unchanged.
"""

from __future__ import annotations

import os
import sys
import tempfile
from contextlib import suppress
from dataclasses import replace
from functools import cache
from math import gcd
from pathlib import Path

import msgspec
from xxhash import xxh3_64_hexdigest

from everstep.ntp.layout.model_metadata import NOT_IN_FLOAT64, ModelMetadata, ModelRefused
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.versions import check_own_loop_versions, installed_version
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.own_loop.model.request import Request, request_of
from everstep.trainer.script import code_archive

INSPECTION = "everstep.trainer.own_loop.inspection.model"
USUAL_BLOCKS = 4
"""The default number of sharding units (atoms) per expert. When a lost GPU's experts are spread
over the other TP ranks, more units would send each token to more ranks, and improve the balance
only a little."""


class Checked(msgspec.Struct, frozen=True):
    """The result of comparing a model at TP size `degree` with the same model at TP size 1.

    `loss` and `gradient` are the largest relative errors in `steps` training steps.
    """

    degree: int
    steps: int
    loss: float
    gradient: float


class Answer(msgspec.Struct, frozen=True):
    """The result of inspecting a model. `files` maps the provider's files to their digests."""

    description: ModelMetadata | None = None
    checked: Checked | None = None
    files: dict[str, str] = {}
    refusal: str | None = None


def model_metadata(config: RunConfig, *, checked: bool = False) -> ModelMetadata:
    """Return the metadata of a job's model. The first call takes seconds to measure the model.

    With `checked`, the model must also pass `trainer.own_loop.inspection.check`. Raises
    ModelRefused.
    """
    return metadata_of(request_of(config), checked).freezing(config.train.freeze)


def sharded(config: RunConfig) -> ModelMetadata:
    """Return a model's metadata, with its tensors divided into the units that TP ranks own.

    Depending on the job's settings, KV groups are split into query heads, and experts into blocks.
    """
    model, parallel = model_metadata(config), config.parallel
    is_cut = parallel.split_kv_groups or model.counts.kv_groups < parallel.tensor
    return (model.by_heads() if is_cut else model).by_blocks(expert_blocks(config))


def expert_blocks(config: RunConfig) -> int:
    """Return the number of blocks into which each MoE expert is split for sharding."""
    parallel = config.parallel
    usual = gcd(USUAL_BLOCKS, model_metadata(config).most_blocks) if parallel.shares_experts else 1
    return parallel.expert_atoms or usual


def metadata_of(request: Request, checked: bool = False) -> ModelMetadata:
    """Return the cached metadata of any model, and measure the model on a cache miss."""
    description = _cached_answer(_encoded(request), checked).description
    assert description is not None
    return description


def provider_files(config: RunConfig, checked: bool) -> list[str]:
    """Return the files that the provider of a job's model imported when the model was measured."""
    return list(_cached_answer(_encoded(request_of(config)), checked).files)


def inspect_model(config: RunConfig, check: bool = True) -> Answer:
    """Compute a model's metadata without the cache.

    With `check`, also test the model with uneven shards.
    """
    _cached_answer.cache_clear()
    return _measured(_encoded(request_of(config)), check)


def model_digest(model: ModelMetadata) -> str:
    """Return a digest of a model's tensors and settings, which is the same on every machine."""
    same = replace(model, sums_shared_keys=False, not_run=None)
    return xxh3_64_hexdigest(msgspec.json.encode(same))


def file_digest(path: str | Path) -> str:
    """Return the digest of a file, read from the job's code snapshot if there is one.

    Raises OSError.
    """
    return xxh3_64_hexdigest(code_archive.source(path))


def _encoded(request: Request) -> bytes:
    """Serialize a model's settings to JSON, omitting the options that enable fused kernels.

    These options do not affect the model's tensors, and are off while its metadata is computed.
    """
    options = {n: v for n, v in request.options.items() if n not in NOT_IN_FLOAT64}
    return msgspec.json.encode(msgspec.structs.replace(request, options=options), order="sorted")


@cache
def _cached_answer(request: bytes, check: bool) -> Answer:
    for entry in _entries(request):
        with suppress(OSError, ValueError):
            known = msgspec.json.decode(entry.read_bytes(), type=Answer)
            is_current = all(file_digest(path) == digest for path, digest in known.files.items())
            is_ours = entry.stat().st_uid == os.getuid()
            if is_current and is_ours and known.description and (known.checked or not check):
                return known
    answer = _measured(request, check)
    if answer.description is None or answer.refusal:
        raise ModelRefused(answer.refusal)
    return answer


def _measured(request: bytes, check: bool) -> Answer:
    check_own_loop_versions()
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
    """Return the possible cache paths of a model's metadata. The first writable one is used."""
    parts = "inspection", "model", "script"
    packages = [
        "ntp",
        *(f"{top}/{part}" for top in ("trainer", "trainer/own_loop") for part in parts),
    ]
    root = Path(__file__).parents[3]
    code = sorted(file for package in packages for file in (root / package).rglob("*.py"))
    facts = [*map(file_digest, code), installed_version("megatron-core")]
    if b'"provider":null' not in request:
        # The provider's name may resolve to a different module in another environment.
        facts += [str(Path.cwd()), os.environ.get("PYTHONPATH", ""), sys.prefix]
    name = f"{xxh3_64_hexdigest(request + repr(facts).encode())}.json"
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")  # noqa: PTH111
    scratch = Path(os.environ.get("TMPDIR", "/tmp"), f"everstep-models-{os.getuid()}")
    return [Path(home, "everstep/models", name), scratch / name]
