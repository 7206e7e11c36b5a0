"""Turns a run's recorded command into one for this user, and the GPUs or the allocation at hand."""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from everstep.elastic.config.operating import COMMAND, OPERATING
from everstep.elastic.launch import requests
from everstep.elastic.leader.notify_command import without_place_in_job
from everstep.elastic.linux.writers import (
    is_open_to_all,
    name_of_group,
    name_of_user,
    outsider_of,
    squatter_of,
)
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.flag_record import dotted, operating_in
from everstep.elastic.run_files.redaction import names_secret
from everstep.elastic.run_files.run_dir import CODE_FILE, INPUTS, JOURNAL, RESUME_FILE
from everstep.elastic.run_files.secret_files import (
    PLACEHOLDER,
    concealed,
    revealed,
    revealed_command,
)
from everstep.trainer.config.file import name_in, overridden
from everstep.trainer.launch.allocation.batch_script import batch_script
from everstep.trainer.launch.recorded_command import FORMAT, Command, sets_notify_command
from everstep.trainer.launch.resuming.kept_settings import SET_ANEW
from everstep.trainer.operations.running_job import config_of_run
from everstep.trainer.script.code_archive import read_archive
from everstep.trainer.views.status import open_run

_OF_A_LOGIN: Final = re.compile(
    r"(SSH|GPG|GNOME|DBUS|VSCODE|XDG|SUDO)_|XAUTHORITY|KRB5|CUDA_VISIBLE"
)
_OF_SERVICES: Final = re.compile(
    r"(WANDB|MLFLOW|COMET|APPRISE|AWS|MSC|HF)_|LD_(LIBRARY_PATH|PRELOAD)$|EVERSTEP_BAD_NODES$"
)
_NAME_BEFORE: Final = re.compile(r"""([A-Za-z_][\w.-]*)["']?[=: ] *["']?$""")
_FIRST_SPECIAL_STEP: Final = 0xFFFFFFF0
"""Slurm's number for steps such as the shell of salloc."""


class Place(Enum):
    """Where `everstep resume` was started."""

    MACHINE = auto()
    ALLOCATION = auto()
    """In a batch script or the shell of an allocation, from which srun has yet to be called."""
    SRUN = auto()
    TORCHRUN = auto()


def place_in(environment: Mapping[str, str]) -> Place:
    """Return the place that a process's variables show."""
    if "TORCHELASTIC_RUN_ID" in environment:
        return Place.TORCHRUN
    if "SLURM_JOB_ID" not in environment:
        return Place.MACHINE
    is_shell = environment.get("SLURM_PTY_PORT", "0") != "0"
    if int(environment.get("SLURM_STEP_ID", _FIRST_SPECIAL_STEP)) >= _FIRST_SPECIAL_STEP:
        return Place.ALLOCATION
    if not is_shell:
        return Place.SRUN
    return Place.MACHINE if environment.get("SLURM_JOB_NUM_NODES") == "1" else Place.ALLOCATION


class Resume:
    """The next launch of the run in `run_dir`, with further `overrides`. Raises ValueError."""

    def __init__(
        self, run_dir: Path, overrides: Sequence[str], environment: Mapping[str, str]
    ) -> None:
        self._run_dir = run_dir = run_dir.resolve()
        self._environment = {name: it for name, it in environment.items() if name != SET_ANEW}
        self._place = place_in(environment)
        self._given = {*map(name_in, overrides), *dotted(overridden(overrides))}
        if any(map(sets_notify_command, overrides)):
            self._given |= {"notify", COMMAND}
        recorded, self._file = _read(run_dir)
        kept = (it for it in recorded.settings if name_in(it) not in self._given)
        self._command = replace(recorded, settings=(*kept, *overrides))

    def __str__(self) -> str:
        """The command for a shell, without secrets, and with nothing that a terminal would hide."""
        command = concealed(self._command, self._command.secrets)
        variables = (f"{name}={shlex.quote(value)}" for name, value in self._variables.items())
        words, target = self._words(command)
        line = shlex.join(["everstep", *words, "--run-dir", str(self._run_dir), *target])
        srun = ["srun", "..."] if self._place is Place.ALLOCATION else []
        lines = (
            f"# {name_of_user(self._file.st_uid)} has recorded this command.",
            f"cd {shlex.quote(command.folder)} && umask {command.umask:03o}",
            " ".join((*variables, *srun, line)),
        )
        return "\n".join(map(_visible, lines))

    def _words(self, command: Command) -> tuple[list[str], Sequence[str]]:
        """Return the words before and after --run-dir."""
        is_slurm = self._place in (Place.ALLOCATION, Place.SRUN)
        name = "agent" if is_slurm and command.command == "run" else command.command
        settings = (f"--set={setting}" for setting in command.settings)
        return [name, *["--slurm"] * is_slurm, *command.options, *settings], command.target

    @property
    def _variables(self) -> dict[str, str]:
        """`SET_ANEW`, and the recorded variables that this user lacks. Search paths are joined."""
        own = self._environment
        recorded = self._command.variables
        added = {name: value for name, value in recorded.items() if name not in own}
        if (path := own.get("PYTHONPATH")) is not None:
            folders = recorded.get("PYTHONPATH", "").split(os.pathsep)
            if lacking := [it for it in folders if it and it not in path.split(os.pathsep)]:
                added["PYTHONPATH"] = os.pathsep.join(filter(None, (*lacking, path)))
        # A requeue repeats this command, which is then older than the job's updates.
        is_requeue = own.get("SLURM_RESTART_COUNT", "0") != "0"
        if not is_requeue and (names := self._given.intersection(OPERATING)):
            added = {SET_ANEW: ",".join(sorted(names)), **added}
        return added

    # Who could have written it.

    def distrust(self) -> str:
        """Return why the command must not run as this user, or "". Raises OSError."""
        run_dir = self._run_dir
        command = self._command
        found = run_dir.stat()
        group = found.st_gid
        # Otherwise anybody could make a run, and choose its group.
        if found.st_uid != os.getuid() and group not in (os.getgid(), *os.getgroups()):
            return f"You are not in the run's group, {name_of_group(group)}."
        # The journal has the updates, which may name another script or notify.command.
        files = [run_dir / JOURNAL, *run_dir.glob("journal.*.cache"), *run_dir.glob(INPUTS[0])]
        if command.command == "run":
            files += (Path(command.folder, name) for name in command.target)
        recorded = command.variables.get("PYTHONPATH", "").split(os.pathsep)
        code = [*self._code(), *(Path(command.folder, it) for it in recorded)]
        doubts = (
            outsider_of(run_dir, group),
            outsider_of(run_dir / RESUME_FILE, group, self._file),
            *(outsider_of(path, group) for path in files),
            # Code may be an administrator's, and Python imports from the folders too.
            *(
                f"Every user may write {it}."
                for it in filter(os.path.exists, code)
                if is_open_to_all(it)
            ),
            *(squatter_of(path, group) for path in code),
        )
        if doubt := next(filter(None, doubts), ""):
            return (
                f"{doubt} So somebody outside the run's group, {name_of_group(group)}, could have "
                "chosen what runs."
            )
        inbox = run_dir / requests.FOLDER
        for path in inbox, *inbox.glob(f"*{requests.WAITS}"):
            with suppress(FileNotFoundError):
                if doubt := outsider_of(path, group):
                    return f"{doubt} The job runs the updates that wait there, so delete {path}."
        original = Path(command.run_dir)
        if not (original.exists() and original.samefile(run_dir)):
            return f"The command is that of {original}, from which this run was copied or moved."
        return ""

    def _code(self) -> list[Path]:
        folder = Path(self._command.folder)
        script = read_config(self._run_dir).get("script", {}).get("path")
        paths = [folder, folder / script, (folder / script).parent] if script else [folder]
        return [path for path in paths if path.exists()]

    # What it needs.

    def _filled(self) -> tuple[Command, list[str]]:
        """Return the command with the secrets that this user has, and a sentence for each other."""
        command = revealed(self._command, self._run_dir)
        lacks = []

        def filled(words: Sequence[str]) -> Iterator[str]:
            for before, word in pairwise(("", *words)):

                def own(found: re.Match[str], before: str = before) -> str:
                    variable = _variable_for(f"{before} {found.string[: found.start()]}", found[1])
                    if variable not in self._environment:
                        lacks.append(f"The command needs {found[0]}. Put it into {variable}.")
                    return self._environment.get(variable, found[0])

                yield word if sets_notify_command(word) else PLACEHOLDER.sub(own, word)

        command = replace(
            command, settings=tuple(filled(command.settings)), target=tuple(filled(command.target))
        )
        return command, lacks

    def _notify_commands(self) -> list[str]:
        """Return the launch's notify.command and an update's, as far as they still count."""
        if COMMAND in self._given:
            return [it for it in self._command.settings if sets_notify_command(it)]
        of_launch = read_config(self._run_dir).get("notify", {}).get("command")
        is_in_line = any(map(sets_notify_command, self._command.settings))
        if not is_in_line and PLACEHOLDER.fullmatch(of_launch or ""):
            # The launch reads it from the job file.
            of_launch = None
        updated = operating_in(read_brief_journal(self._run_dir).entries).get(COMMAND)
        if updated is not None:
            updated = revealed_command(updated, self._run_dir) or updated
        return [it for it in (of_launch, updated) if it]

    def lacks(self) -> list[str]:
        """Return a sentence for each thing without which the job cannot start. Raises OSError."""
        command, lacks = self._filled()
        commands = *self._notify_commands(), *filter(sets_notify_command, command.settings)
        if any(map(PLACEHOLDER.search, commands)):
            lacks.append(
                f"Only the user who has set {COMMAND} may read it. Give your own with --set "
                f"{COMMAND}=..., or none with --set {COMMAND}=null."
            )
        password = read_config(self._run_dir).get("store", {}).get("password_env")
        if password and password not in self._environment:
            lacks.append(f"The job needs the password of its etcd in {password}.")
        if not os.access(command.folder, os.X_OK):
            lacks.append(f"The command needs its folder {command.folder}, which you cannot enter.")
        if (
            command.hosts > 1
            and self._place is Place.MACHINE
            and "cluster.nodes" not in self._given
        ):
            again = shlex.quote(f"exec everstep resume {shlex.quote(str(self._run_dir))}")
            lacks.append(
                f"The run was on {command.hosts} hosts, so it needs Slurm or torchrun, as in: "
                f"sbatch -N {command.hosts} --gpus-per-node {command.gpus_per_host} "
                f"--exclusive --mem 0 --no-kill --requeue --open-mode append --wrap {again}"
            )
        return list(dict.fromkeys(lacks))

    def warnings(self) -> Iterator[str]:
        """Yield a sentence for each difference from the last launch that may matter."""
        command = self._command
        had = without_place_in_job(dict.fromkeys(command.other_variables, ""))
        absent = [it for it in had if it not in self._environment and not _OF_A_LOGIN.match(it)]
        read = self._names_in_code() if absent else set()
        if names := [
            it for it in absent if names_secret(it) or _OF_SERVICES.match(it) or it in read
        ]:
            yield _visible(f"The last launch had {', '.join(names)}, which you have not set.")
        if Path(command.python).parent != Path(sys.executable).parent:
            yield _visible(
                f"The last launch ran {command.python}, and this one runs {sys.executable}."
            )

    def _names_in_code(self) -> set[str]:
        """Return the words in the user's code and notify.command that may name a variable."""
        texts = [os.fsencode(it) for it in self._notify_commands()]
        with suppress(OSError):
            texts += (path.read_bytes() for path in self._code() if path.is_file())
        # The copy of private code is private too.
        with suppress(OSError):
            texts += read_archive(self._run_dir / CODE_FILE).files.values()
        quoted = re.compile(rb"""(?:["']|\$\{?)([A-Z][A-Z0-9_]+)\b""")
        return {name.decode() for text in texts for name in quoted.findall(text)}

    def start(self) -> None:
        """Replace this process with the launch. Raises OSError or ValueError."""
        command, _ = self._filled()
        os.chdir(command.folder)
        # With this user's own, the rest of the group might be unable to take the run back.
        os.umask(command.umask)
        environment = {**self._environment, **self._variables, "PWD": command.folder}
        words, target = self._words(command)
        safe_path = [] if command.imports_from_folder else ["-P"]
        line = [sys.executable, *safe_path, "-m", "everstep", *words]
        if self._place is Place.ALLOCATION:
            script = batch_script(config_of_run(self._run_dir), line, self._run_dir, (), target)
            # The shell of `srun --pty` holds the nodes itself.
            overlap = {"SLURM_OVERLAP": "1"} if "SLURM_STEP_ID" in environment else {}
            os.execvpe("bash", ["bash", "-c", script], environment | overlap)
        os.execve(sys.executable, [*line, "--run-dir", str(self._run_dir), *target], environment)


def _read(run_dir: Path) -> tuple[Command, os.stat_result]:
    """Return the record with the status of the very file that it was read from."""
    path = run_dir / RESUME_FILE
    if not path.is_file():
        open_run(run_dir)
        raise ValueError(
            f"{run_dir} has no {RESUME_FILE}. It is missing after a launch by an earlier release, "
            "by Helm, or with controllers and agents of your own. Launch the job as before."
        )
    with path.open("rb") as file:
        try:
            command = msgspec.json.decode(file.read(), type=Command)
        except msgspec.DecodeError as error:
            raise ValueError(f"{path} is damaged ({error}). Launch the job as before.") from None
        if command.resume_format > FORMAT:
            raise ValueError(f"{path} is from a newer everstep. Resume the run with that version.")
        return command, os.fstat(file.fileno())


def _variable_for(text_before: str, placeholder: str) -> str:
    """Return HF_TOKEN for the secret after `HF_TOKEN=` or `--hf-token`, or else its own name."""
    named = _NAME_BEFORE.search(text_before)
    name = named[1] if named and names_secret(named[1]) else placeholder
    return re.sub(r"\W", "_", name).upper()


def _visible(text: str) -> str:
    return "".join(it if it.isprintable() else ascii(it)[1:-1] for it in text)
