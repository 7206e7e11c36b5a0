"""Makes a resumed run decode its text files in the same way as it did before."""

from __future__ import annotations

from pathlib import Path

from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.data.corpus import is_plain
from everstep.trainer.own_loop.data.samples import open_samples, open_validation
from everstep.trainer.own_loop.launch.resume import look_at_newest


def as_trained(config: RunConfig, run_dir: Path) -> RunConfig:
    """Set data.verbatim if the run being resumed read its data files as raw, undecoded bytes.

    The returned `config` is unchanged if decoding makes no difference. Raises ValueError if data is
    missing.
    """
    data = config.data
    paths = filter(None, (data.path, data.valid if config.train.valid_every else None))
    if data.kind == "megatron" or data.verbatim or all(map(is_plain, paths)):
        return config
    found = look_at_newest(config, run_dir)
    stored = [checkpoint.manifest.settings.get("data") for checkpoint in found.checkpoints[:1]]
    if found.earlier is not None:
        stored.append(found.earlier.settings.get("data"))
    verbatim = config.model_copy(update={"data": data.model_copy(update={"verbatim": True})})
    if not stored or open_samples(verbatim).fingerprint not in stored:
        return config
    if data.path is not None and not is_plain(data.path):
        return verbatim
    # Validation data has no stored fingerprint. If it cannot be decoded, it was read as bytes.
    before = found.earlier.config.get("data", {}).get("valid") if found.earlier else None
    try:
        open_validation(config)
    except ValueError:
        return verbatim if before == data.valid else config
    return config
