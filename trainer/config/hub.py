"""The files of a Hugging Face model or tokenizer, which users name by hub name, folder or file.

A file stands for its folder. If it has a name of its own, such as qwen.json, it also takes the
place of the file that is asked for with `main_file`.
"""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from everstep.elastic.config.paths import located
from everstep.ntp.layout.model_metadata import ModelRefused

REPORT_SECONDS: Final = (2.0, 15.0)
"""When a download first reports its progress to a log, and how often after that."""
_HUB_NAME: Final = re.compile(r"\w[\w.-]*(/[\w.-]+)?(?<!\.json)(?<!\.safetensors)")
_USUAL_FILES: Final = re.compile(
    r"((generation_|tokenizer_)?config|tokenizer|special_tokens_map|.*\.index)\.json"
    r"|tokenizer\.model|.*\d-of-\d+\.safetensors"
)


def local_path(model: str) -> Path | None:
    """The folder or file that a name means on this machine, if there is one."""
    path = located(model.removeprefix("hf:"))
    return path if path.exists() else None


def model_place(model: str) -> str:
    """The model's folder or hub name, as from_pretrained takes it. Raises ModelRefused."""
    if path := local_path(model):
        return str(path if path.is_dir() else path.parent)
    if not _HUB_NAME.fullmatch(name := model.removeprefix("hf:")):
        raise ModelRefused(f"{name} does not exist; give a folder, a file or a name on the hub")
    return name


def main_file(model: str, name: str) -> Path | None:
    """As `model_file`, for the file that a user may have named in the place of the model."""
    path = local_path(model)
    if path is None or path.is_dir() or _USUAL_FILES.fullmatch(path.name):
        return model_file(model, name)
    is_like = (path.suffix == ".safetensors") == name.endswith(".safetensors")
    return path if is_like else model_file(model, name)


def model_file(model: str, name: str) -> Path | None:
    """A file of a model, downloaded if need be; None if it has none. Raises ModelRefused."""
    place = model_place(model)
    if local_path(model):
        return path if (path := Path(place, name)).is_file() else None
    try:
        from huggingface_hub import constants, errors, hf_hub_download, try_to_load_from_cache
    except ImportError:
        raise ModelRefused(
            f"{place} is no folder; for models of the hub, pip install 'everstep[data]'"
        ) from None
    try:
        if isinstance(cached := try_to_load_from_cache(place, name), str):
            return Path(cached)
        blobs = Path(constants.HF_HUB_CACHE, f"models--{place.replace('/', '--')}", "blobs")
        with _reported(f"{name} of {place}", blobs):
            return Path(hf_hub_download(place, name))
    except Exception as error:  # those of its HTTP client differ between versions
        is_answer = not isinstance(error, errors.LocalEntryNotFoundError)
        if is_answer and isinstance(error, errors.EntryNotFoundError):
            return None
        raise ModelRefused(
            f"{place} is no folder, and the hub does not give its {name}: {error}\n"
            "check the name, set HF_TOKEN for a gated model, or give a folder"
        ) from None


def optional_file(model: str, name: str) -> Path | None:
    """A file that a model may lack, which neither a mirror nor the cache can tell for certain."""
    try:
        return model_file(model, name)
    except ModelRefused:
        return None


@contextmanager
def _reported(what: str, blobs: Path) -> Iterator[None]:
    """Print how far a download into `blobs` is. The hub draws its own bar only on terminals."""
    done = threading.Event()

    def report() -> None:
        wait, later = REPORT_SECONDS
        while not done.wait(wait):
            wait = later
            with suppress(OSError):
                size = sum(each.stat().st_size for each in blobs.glob("*.incomplete"))
                print(f"downloading {what}: {size / 1e6:,.0f} MB", file=sys.stderr, flush=True)

    if not sys.stderr.isatty():
        threading.Thread(target=report, daemon=True).start()
    try:
        yield
    finally:
        done.set()
