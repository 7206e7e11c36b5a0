"""Finds a run's --save, and keeps it if the script names a new directory each time."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
from xxhash import xxh3_64_hexdigest

from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.config.command_line import last_values
from everstep.elastic.config.log_names import log_names, without_log_names
from everstep.elastic.linux.file_systems import raising_only_outages
from everstep.elastic.run_files.earlier_run import read_config
from everstep.trainer.config.derived_settings import Sections
from everstep.trainer.config.script import Script
from everstep.trainer.script.save_names import is_renamed


def first_save(script: Script, read: Sections, run_dir: Path, *, has_other_nodes: bool) -> str:
    """Return the --save of the run's earlier start, or else of the first node that read it."""
    if earlier := _save_in(dict(read_config(run_dir))):
        return earlier
    own = _save_in(read)
    return save_of_first_node(script, own, run_dir) if has_other_nodes else own


def save_of_first_node(script: Script, own: str, run_dir: Path) -> str:
    """Return the --save that the first node has read for this command. This one has read `own`."""
    if own and own != given_save(script):
        command = script.path, script.world_size, _deciding(script.arguments, own)
        link = run_dir / "allocations" / f"save-{xxh3_64_hexdigest(msgspec.json.encode(command))}"
        # Nodes that cannot agree here are refused at their rendezvous.
        with raising_only_outages():
            link.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileExistsError):
                link.symlink_to(own)
            return str(link.readlink())
    return own


def has_new_arguments(script: Script, run_dir: Path) -> bool:
    """Return whether the run was last started with arguments that may give another --save."""
    earlier = dict(read_config(run_dir))
    before = earlier.get("script", {}).get("arguments", script.arguments)
    save = earlier.get("megatron", {}).get("plain_save") or _save_in(earlier)
    return _deciding(before, save) != _deciding(script.arguments, save)


def _deciding(arguments: Sequence[str], save: str) -> list[str]:
    """Leave out the names of logs, except those from which the script may have made its `save`."""
    in_save = [name for name in log_names(arguments).values() if name in save]
    return without_log_names(arguments) + in_save


def with_first_save(
    script: Script,
    read: Sections,
    first: str,
    read_again: Callable[[], Sections],
    *,
    is_new_command: bool,
) -> Sections | None:
    """Return the settings with `first` as --save, or None unless the script alone changed it."""
    now = _save_in(read)
    given = given_save(script)
    if now in ("", first, given) or not path_of(first).is_absolute():
        return None
    appends = bool(given) and now.startswith(given)
    if appends and not first.startswith(given):
        return None
    # A date stays the same between two reads, but new arguments may name another experiment.
    if is_new_command or not (appends and is_renamed(first, now)):
        again = _save_in(read_again())
        if again == now or not is_renamed(first, now, again):
            return None
    megatron = dict(read["megatron"])
    if "load" in megatron:
        megatron["load"] = {name: _moved(it, now, first) for name, it in megatron["load"].items()}
    return read | {"checkpoint": read["checkpoint"] | {"location": first}, "megatron": megatron}


def _moved(value: Any, old: str, new: str) -> Any:
    is_inside = isinstance(value, str) and Path(value).is_relative_to(old)
    return new + value.removeprefix(old) if is_inside else value


def _save_in(settings: Sections) -> str:
    return str(settings.get("checkpoint", {}).get("location", ""))


def given_save(script: Script) -> str:
    """Return the --save on the command line as an absolute path, or ""."""
    given = ""
    for before, word in pairwise(("", *script.arguments)):
        if before == "--save" or word.startswith("--save="):
            given = str(path_of(word.removeprefix("--save=")).absolute())
    return given


def save_of_bridge(script: Script) -> str:
    """Return Bridge's checkpoint.save on the command line as an absolute path, or ""."""
    given = last_values(script.arguments, "checkpoint.save")
    return str(path_of(given[0]).absolute()) if given and given[0] not in ("", "null") else ""


def shared_run_dir(script: Script, *, prefers_save: bool = True) -> Path:
    """Return the default run directory of several nodes, which need it before any read."""
    by_name = Path("runs", script.module or Path(script.path).stem)
    save = _checkpoint_folder(script)
    if not (save and prefers_save):
        return by_name
    # Before 0.7, a run was there even with --save.
    arguments = read_config(by_name).get("script", {}).get("arguments", ())
    earlier = _checkpoint_folder(replace(script, arguments=tuple(arguments)))
    if earlier and Path(earlier).resolve() == Path(save).resolve():
        return by_name
    return Path(save, "run")


def run_dir_for(save: str) -> Path:
    """Return the default run directory of a --save. That of a bucket is in ./runs."""
    if not is_in_bucket(save):
        return Path(save, "run")
    url = path_of(save)
    return Path("runs", f"{url.name}-{xxh3_64_hexdigest(os.fsencode(url))[:8]}")


def _checkpoint_folder(script: Script) -> str:
    # Megatron requires an interval. Another program's --save may be a file or a switch.
    has_interval = any(re.search("save[-_]interval", word) for word in script.arguments)
    save = given_save(script) if has_interval else save_of_bridge(script)
    return "" if ":/" in save else save
