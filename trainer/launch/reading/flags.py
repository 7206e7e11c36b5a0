"""Builds the job file of a script, without loading torch."""

from __future__ import annotations

import os
import sys
from typing import Any

import msgspec

from everstep.elastic.run_files.output import say
from everstep.trainer.config.derived_settings import derived_without_hooks
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.from_flags import disagreements
from everstep.trainer.config.megatron import reason_in
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script, job_name
from everstep.trainer.launch.reading.command_form import python_prefix, variables_for_reading
from everstep.trainer.launch.reading.first_save import with_first_save
from everstep.trainer.launch.reading.source_search import may_use_megatron
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.model.reader import READING
from everstep.trainer.script import code_archive
from everstep.trainer.script.plain_load import PlainLoad


class Inputs(msgspec.Struct, frozen=True):
    """The variables that a read has looked at, and the stamp of each such path (`last_read`)."""

    variables: set[str]
    stamps: dict[str, str]


class Flags(msgspec.Struct, frozen=True, tag="Flags"):
    """The result of reading a script's flags."""

    settings: dict[str, dict[str, Any]]
    """The sections of the job file that follow from the script's flags."""
    notes: list[str]
    files: tuple[str, ...]
    """The files of the modules that the script imported."""
    search_path: tuple[str, ...]
    """`sys.path` as the script left it."""
    missing: str = ""
    """A phrase that says what this machine lacks to run the script's flags, or an empty string."""
    imports: tuple[code_archive.Import, ...] = ()
    """The script's imports of libraries, which a standby process may make in advance."""
    own_save: str | None = None
    """The --save of a script that runs without hooks, if it is known."""
    start: code_archive.Start = code_archive.Start()
    supplied: list[str] = []
    """A sentence for each switch or variable that the command lacks, and that the ranks get."""
    folders: tuple[str, ...] = ()
    """The directories that the script made, and that were discarded after the read."""
    has_failed: bool = False
    """Whether the script gets no hooks only because its read has failed."""
    plain_load: PlainLoad | None = None
    """What the script would save and load without hooks, if it has parsed a --save."""
    inputs: Inputs | None = None
    """All that the result depends on, if that is known."""
    record: bytes = b""
    """This result as a later start can check and use it."""


def why_unread(script: Script, protection: str) -> str:
    """Return why an opened script is not even read, and can only be restarted, or ""."""
    if protection == "restarts":
        return "megatron.protection is restarts; remove that setting"
    if script.is_program:
        return (
            f"everstep cannot look into the program {script.path}; end the command with `python "
            "SCRIPT ARGS`, using the Python that has everstep"
        )
    if (code := code_archive.current()) is not None and not may_use_megatron(code):
        return "the script does not import Megatron; train with megatron.training.pretrain"
    return ""


def without_hooks(script: Script, why: str, load: PlainLoad | None = None) -> Flags:
    """Return the settings of a job that everstep can only restart, with a replica for each rank."""
    save, resumes = (load.save, load.resumes) if load else (None, False)
    derived = derived_without_hooks(script.world_size or 1, why, save, resumes=resumes)
    return Flags(derived, [], (), (), plain_load=load)


def read_flags(script: Script, *folders: str) -> Flags:
    """Have Megatron parse and validate the flags of a script. Raises InputRefused.

    The script sees `folders` as if they existed.
    """
    wrapper = list[str]()
    notes = []
    if script.wrapper and python_prefix((*script.wrapper, sys.executable)):
        variables = map("=".join, variables_for_reading(script.world_size).items())
        wrapper = ["env", *variables, *script.wrapper]
    elif script.wrapper:
        notes = [f"{script.wrapper[0]} does not work here, so the script was read without it."]
    question = msgspec.json.encode((script, os.environ.get("CUDA_VISIBLE_DEVICES"), folders))
    flags = run_in_subprocess(f"{READING}:read", question, Flags, f"reading {script.path}", wrapper)
    flags.notes.extend(notes)
    # Unlike the notes, these depend on the machine, so a job file cannot have said them.
    for sentence in flags.supplied:
        say(sentence, err=True)
    return flags


def keeping_save(
    script: Script, flags: Flags, first: str, *, is_new_command: bool = False
) -> Flags:
    """Return `flags` with the run's `first` --save, if the script names a new one each time."""

    def read_again() -> dict[str, dict[str, Any]]:
        if flags.start.is_guessed:
            return flags.settings
        # A script may number its runs by the directories that it finds, or insist on a new one.
        try:
            again = read_flags(script, *flags.folders).settings
        except InputRefused:
            if not flags.folders:
                raise
            again = read_flags(script).settings
        return flags.settings if reason_in(again, "hooks") else again

    settings = with_first_save(
        script,
        flags.settings,
        first,
        read_again,
        is_new_command=is_new_command,
    )
    if settings is None:
        return flags
    note = f"The script names a new --save at each start, but this run keeps {first}."
    return msgspec.structs.replace(flags, settings=settings, notes=[*flags.notes, note])


def job_settings(script: Script, flags: Flags) -> dict[str, Any]:
    """Return the job file's settings for a script's flags, without the ``cluster`` section."""
    found = flags.settings
    return {"job": job_name(script), **found, "script": script.settings() | found["script"]}


def config_of_flags(script: Script, flags: Flags) -> RunConfig:
    """Return the job configuration that a Megatron script's flags imply, without any overrides."""
    settings = job_settings(script, flags)
    # Any cluster with enough devices will do.
    settings["cluster"] = {"nodes": settings["script"]["world_size"], "devices_per_node": 1}
    return RunConfig.model_validate(settings)


def check_against_flags(config: RunConfig, script: Script, flags: Flags) -> None:
    """Raise InputRefused if job settings contradict the script's flags, which Megatron follows."""
    flags = keeping_save(script, flags, config.checkpoint.location)
    meant = config_of_flags(script, flags)
    if problems := list(disagreements(config, meant)):
        raise InputRefused("\n".join(problems))
