"""Decides whether what a run's ranks have found out about its script still holds."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.megatron import reason_in
from everstep.trainer.script import code_archive, user_files
from everstep.trainer.script.libraries import libraries_digest


def settings_that_hold(run_dir: Path) -> Mapping[str, Any]:
    """Return the settings of the run's last start, or {} if its hooks deserve another try."""
    earlier = read_config(run_dir)
    megatron = earlier.get("megatron", {})
    if megatron.get("error_with_hooks"):
        # That error may have been transient.
        return {}
    has_lost_hooks = reason_in(earlier, "hooks") and megatron.get("facts_from", "read") != "read"
    return {} if has_lost_hooks and not _is_same_code(run_dir, earlier["script"]) else earlier


def _is_same_code(run_dir: Path, script: Mapping[str, Any]) -> bool:
    try:
        # A launch without hooks stores no code, so this is the code in which they failed.
        failed = code_archive.read_archive(run_dir / CODE_FILE)
        # The search path may now lead to another checkout.
        found = user_files.of_script(script["path"], script.get("module"))
    except (OSError, InputRefused):
        return False
    for name, path in failed.imported.items():
        # A generated module may exist on only one node, and all nodes must decide alike.
        with suppress(OSError):
            if Path(found.imported.get(name, path)).read_bytes() != failed.files[path]:
                return False
    return failed.libraries == libraries_digest()
