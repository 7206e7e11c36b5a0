"""The files of a Hugging Face model, in a folder or from the hub."""

from __future__ import annotations

from pathlib import Path

from everstep.ntp.layout.description import ModelRefused


def model_file(model: str, name: str) -> Path | None:
    """A file of a model, downloaded if need be; None if it has none. Raises ModelRefused."""
    if (folder := Path(model).expanduser()).is_dir():
        return folder / name if (folder / name).is_file() else None
    try:
        from huggingface_hub import errors, hf_hub_download, try_to_load_from_cache
    except ImportError:
        raise ModelRefused(
            f"{model} is no folder; for models of the hub, pip install 'everstep[data]'"
        ) from None
    try:
        cached = try_to_load_from_cache(model, name)
        return Path(cached if isinstance(cached, str) else hf_hub_download(model, name))
    except Exception as error:  # those of its HTTP client differ between versions
        is_answer = not isinstance(error, errors.LocalEntryNotFoundError)
        if is_answer and isinstance(error, errors.EntryNotFoundError):
            return None
        raise ModelRefused(
            f"{model} is no folder, and the hub does not give its {name}: {error}\n"
            "check the name, set HF_TOKEN for a gated model, or give a folder"
        ) from None


def optional_file(model: str, name: str) -> Path | None:
    """A file that a model may lack, which neither a mirror nor the cache can tell for certain."""
    try:
        return model_file(model, name)
    except ModelRefused:
        return None
