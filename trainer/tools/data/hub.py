"""Finds the files of a Hugging Face model or tokenizer, given a hub name, directory or file.

If the user names a file, its directory is taken as the model. If that file has a non-standard name,
such as qwen.json, `main_file` returns it in place of the standard file.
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
from everstep.elastic.run_files.output import say
from everstep.trainer.tools.data.errors import DataError

REPORT_SECONDS: Final = (2.0, 15.0)
"""The delay before a download first logs its progress, and the interval after that."""
_HUB_NAME: Final = re.compile(r"\w[\w.-]*(/[\w.-]+)?(?<!\.json)(?<!\.safetensors)")
_USUAL_FILES: Final = re.compile(
    r"((generation_|tokenizer_)?config|tokenizer|special_tokens_map|.*\.index)\.json"
    r"|tokenizer\.model|.*\d-of-\d+\.safetensors"
)


def local_path(model: str) -> Path | None:
    """Return the local directory or file that a model's name refers to, or None."""
    path = located(model.removeprefix("hf:"))
    return path if path.exists() else None


def model_location(model: str) -> str:
    """Return the model's directory or hub name, for from_pretrained. Raises DataError."""
    if path := local_path(model):
        return str(path if path.is_dir() else path.parent)
    if not _HUB_NAME.fullmatch(name := model.removeprefix("hf:")):
        raise DataError(f"{name} does not exist. Give a directory, a file or a hub name.")
    return name


def main_file(model: str, name: str) -> Path | None:
    """Return a model's file `name`, or the user's replacement for it, such as qwen.json."""
    path = local_path(model)
    if path is None or path.is_dir() or _USUAL_FILES.fullmatch(path.name):
        return model_file(model, name)
    is_like = (path.suffix == ".safetensors") == name.endswith(".safetensors")
    return path if is_like else model_file(model, name)


def model_file(model: str, name: str) -> Path | None:
    """Return a model's file, downloaded if needed, or None if it has none. Raises DataError."""
    place = model_location(model)
    if local_path(model):
        return path if (path := Path(place, name)).is_file() else None
    try:
        from huggingface_hub import constants, errors, hf_hub_download, try_to_load_from_cache
    except ImportError:
        raise DataError(
            f"{place} is not a directory. For a hub model, run "
            "python -m pip install 'everstep[data]'."
        ) from None
    try:
        if isinstance(cached := try_to_load_from_cache(place, name), str):
            return Path(cached)
        blobs = Path(constants.HF_HUB_CACHE, f"models--{place.replace('/', '--')}", "blobs")
        with _reported(f"{name} of {place}", blobs):
            return Path(hf_hub_download(place, name))
    except Exception as error:  # The errors of the hub's HTTP client differ between versions.
        is_answer = not isinstance(error, errors.LocalEntryNotFoundError)
        if is_answer and isinstance(error, errors.EntryNotFoundError):
            return None
        raise DataError(
            f"{place} is not a directory, and its {name} cannot be downloaded: {error}\n"
            "Check the name, set HF_TOKEN for a gated model, or give a directory."
        ) from None


def optional_file(model: str, name: str) -> Path | None:
    """Return a file that a model may lack, or None if it cannot be fetched for any reason.

    Neither a hub mirror nor the cache can tell for certain that a file does not exist.
    """
    try:
        return model_file(model, name)
    except DataError:
        return None


@contextmanager
def _reported(what: str, blobs: Path) -> Iterator[None]:
    """Log the progress of a download into `blobs`. The hub shows its own bar only on terminals."""
    done = threading.Event()

    def report() -> None:
        wait, later = REPORT_SECONDS
        while not done.wait(wait):
            wait = later
            with suppress(OSError):
                size = sum(blob.stat().st_size for blob in blobs.glob("*.incomplete"))
                say(f"Downloading {what}: {size / 1e6:,.0f} MB", err=True)

    if not sys.stderr.isatty():
        threading.Thread(target=report, daemon=True).start()
    try:
        yield
    finally:
        done.set()
