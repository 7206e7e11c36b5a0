"""Decides which files in a user's folders are everstep's, and so may be deleted or replaced.

Each file is judged on its own: by its name if only everstep would choose it, and otherwise by its
content too. A mark on the folder would not do, since users add files later, earlier releases left
no mark, and the nodes of a job start at once. Whatever is not listed here is the user's, and so is
a symbolic link. Megatron's rules apply to the checkpoints in a job's --save.

A file that cannot be read is never judged, so these functions raise OSError if the storage fails.

If a script overwrites one of the run's files, the run resumes with a warning, and keeps the
script's as `config.yours-*.yaml` or the like. An empty file with one of everstep's names counts as
everstep's. Besides `RUN` and the other lists below, everstep makes these:

- In the run directory, `allocations/` has the nodes of each multi-node launch, `requests/` the
  users' requests until the job takes them, and `evaluation/` the logs of --skip-train.
- `*.owner` files lock the run directory and --save against a second job. Until --save exists, its
  lock is in a folder `.everstep-lock-*` above it.
- In --save, `everstep/` has records of the run's saves, loads and data blends. Megatron's and
  Bridge's trackers are set back when the run goes back.
- `runs/.NAME-*.save` notes a --save that only the script knows, and `.RUN.manifests` beside the run
  directory has the checksum of the Kubernetes manifests that were applied last.
- `runs/verify-*` and `runs/gpu-check-*` have trial jobs, of which only the checkpoints are deleted.
  The next demo replaces its own runs.
- The commands with --output replace their own earlier result, and refuse any other file.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import yaml
from xxhash import xxh3_64_hexdigest

Test = Callable[[Path], bool]
Files = Mapping[str, Test]
"""Regular expressions for paths within a folder, each with a test of such a file's content."""

_HEAD_BYTES: Final = 1 << 16
_SIGNATURE: Final = b"# everstep replaces this file at each start. Checksum: "


class ForeignFile(FileExistsError):
    """A file of the user is in the way. The message names it, and gives the remedy."""


def signed(text: bytes) -> bytes:
    """End a YAML file with a comment that tells it from a job file, or from an edited copy."""
    body = text.partition(_SIGNATURE)[0]
    return body + _SIGNATURE + xxh3_64_hexdigest(body).encode() + b"\n"


def _by_name(_path: Path) -> bool:
    return True


def _has(pattern: bytes) -> Test:
    """Return a test for `pattern` near the start of a file."""

    def test(path: Path) -> bool:
        with path.open("rb") as file:
            head = file.read(_HEAD_BYTES)
        # A crash or a full disk leaves files that are empty or all zeros, and nothing is lost then.
        is_blank = len(head) < _HEAD_BYTES and not head.strip(b"\0")
        return is_blank or re.search(pattern, head, re.DOTALL) is not None

    return test


_is_blank: Final = _has(rb"(?!)")


def _is_in_run(path: Path) -> bool:
    return any(path.with_name(name).exists() for name in ("journal.jsonl", "steps.jsonl"))


def _is_signed(path: Path) -> bool:
    text = path.read_bytes()
    return text == signed(text) or (_SIGNATURE in text and _is_in_run(path))


def _dumped(path: Path) -> Any:
    """Return the content of a YAML file if it is as releases up to 0.7 wrote it into a run."""
    text = path.read_text(errors="replace")
    with suppress(yaml.YAMLError, ValueError):
        content = yaml.safe_load(text)
        if _is_in_run(path) and yaml.safe_dump(content, sort_keys=False).split() == text.split():
            return content
    return None


def _is_config(path: Path) -> bool:
    if _is_blank(path) or _is_signed(path):
        return True
    match _dumped(path):
        case {"cluster": {"devices_per_node": _}}:
            return True
        case {"script": dict(script)}:
            return "loop" in script
    return False


def _is_faults(path: Path) -> bool:
    if _is_blank(path) or _is_signed(path):
        return True
    config = path.with_name("config.yaml")
    match _dumped(path):
        case [{"kind": _}, *_]:
            return config.is_file() and not _is_signed(config)
    return False


def _is_code(path: Path) -> bool:
    try:
        return _has(rb"^PK.{28}snapshot\.json")(path)
    except PermissionError:
        # A teammate who resumes the run may not read a copy of private code.
        return _is_in_run(path)


def _lines_with(pattern: bytes) -> Test:
    """Return a test for a run's record, which stays the run's however damaged it is."""

    def test(path: Path) -> bool:
        config = path.with_name("config.yaml")
        if _has(pattern)(path):
            return True
        return config.is_file() and not _is_blank(config) and _is_config(config)

    return test


_IN_PLACE: Final[Files] = {
    r"journal\.jsonl": _lines_with(rb'^\{"at":|"event": ?"start", ?"job":'),
    r"steps\.jsonl": _lines_with(rb'"step": ?\d+, ?"generation":'),
}
RUN: Final[Files] = {
    r"config\.yaml": _is_config,
    r"faults\.yaml": _is_faults,
    r"model\.json": _has(rb'"layers":\d+,"tensors":\['),
    r"code\.zip": _is_code,
    r"resume\.json": _has(rb'^\{\s*"resume_format":'),
    r"secret-[0-9a-f]{12}\.\d+": _by_name,
    r"summary\.json": _has(rb'"committed_steps":.*"lost_steps":|^\{"outcome": "\w+"\}$'),
    r"trained\.json": _has(rb'"event":"trained"'),
    r"(figures|journal|metrics)\.[0-9a-f]{16}\.cache": _by_name,
    r"figures\.cache": _is_in_run,
    r"batches/[0-9a-f]{16}\.json": _has(rb'"why_unknown":'),
    r"batches/positions\.jsonl": _has(rb'"first_sample":'),
    r"injected/\d{5,}\.(yaml|waits)": _by_name,
    r"injected/storage/\d+\.(json|healed|hit\d+)": _by_name,
    r"prometheus/.+\.json": _has(rb'^\[\{"targets": \["[^"]*"\], "labels": \{"everstep":'),
    r"logs/node\d+-\d+\.\d+\.(log|times|error\.json)": _by_name,
    r"logs/(workers-of-node\d+\.jsonl|fork_server\d*\.log|not_started\.txt)": _by_name,
    r"logs/(cluster_warnings\.txt|(first_iteration|notified)\.json)": _by_name,
    r"logs/(warm_up\.recipe|kernels-(first|middle|last)\.zip)(\.partial)?": _by_name,
    r"logs/everstep-debug-(node\d+|controller)\.log(\.1)?": _by_name,
    r"logs/inputs-[0-9a-f]{16}\.json": _by_name,
    r"logs/loggers/(\d{6}\.(jsonl|kept)|wandb-run(-id|\.json)|incidents\.json)": _by_name,
    r"logs/loggers/mlflow-run\.json": _by_name,
    # These come last, so that a removal that is cut short leaves a run that is known as one.
    **_IN_PLACE,
}
"""What a new run must not inherit from an earlier one in its directory."""
LOCK_FILE: Final[Files] = {r"launcher\.lock": _has(rb"^process \d+ on ")}
SHARED_LOGS: Final[Files] = {r"logs/(errors|etcd\d*|agent\d+|controller\d+)\.log": _by_name}
"""Logs that a user may have too. everstep appends to them, and owns them only if it made `logs`."""
CHECKSUMS: Final[Files] = {r"checksums/stage\d+-tp\d+-replica\d+/rank\d+": _by_name}
"""What the ranks leave in `logs` while they look for a GPU that computes wrongly."""


def is_ours(folder: Path, name: str, files: Files = RUN) -> bool:
    """Return whether the file `name` in `folder` exists, and is one of everstep's `files`."""
    return _verdict(folder, name, files) is True


def foreign(folder: Path, names: Iterable[str], files: Files = RUN) -> list[str]:
    """Return those of `names` that exist in `folder`, and are not among everstep's `files`."""
    return [name for name in names if _verdict(folder, name, files) is False]


def _verdict(folder: Path, name: str, files: Files) -> bool | None:
    """Return whether a file is ours, or None if there is none, as after another node removed it."""
    path = folder / name
    tests = (test for pattern, test in files.items() if re.fullmatch(pattern, name))
    # An append leaves a link as it is, so only its target matters.
    follows = any(re.fullmatch(pattern, name) for pattern in _IN_PLACE)
    try:
        mode = path.stat(follow_symlinks=follows).st_mode
        if follows and stat.S_ISCHR(mode):
            return None
        return stat.S_ISREG(mode) and any(test(path) for test in tests)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except PermissionError:
        return False if os.path.lexists(path) else None


def check_replaceable(run_dir: Path, names: Iterable[str], files: Files = RUN) -> None:
    """Raise ForeignFile if one of the files that a run is about to write is the user's."""
    if in_the_way := foreign(run_dir, names, files):
        them = "them" if in_the_way[1:] else "it"
        remedy = f"Give --run-dir {run_dir / 'run'}, or move {them}."
        if is_ours(run_dir, "journal.jsonl"):
            remedy = f"Move {them} out of this run's directory."
        raise ForeignFile(
            f"{run_dir} has {', '.join(in_the_way)}, which everstep has not written and will not "
            f"replace. {remedy}"
        )


def own_files(folder: Path, files: Files) -> list[Path]:
    """Return everstep's `files` in `folder`, without entering links or unrelated folders."""
    return [
        path
        for pattern in files
        for path in _matching(folder, pattern)
        if is_ours(folder, str(path.relative_to(folder)), files)
    ]


def _matching(folder: Path, pattern: str) -> Iterator[Path]:
    first, _, rest = pattern.partition("/")
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        for path in sorted(folder.iterdir()):
            if re.fullmatch(first, path.name) and not path.is_symlink():
                yield from _matching(path, rest) if rest else [path]


def remove(folder: Path, files: Files, kept_folders: Collection[str] = ()) -> None:
    """Delete everstep's `files` in `folder`, and the folders within it that this has emptied."""
    for path in own_files(folder, files):
        path.unlink(missing_ok=True)
        with suppress(OSError):
            for parent in path.relative_to(folder).parents[:-1]:
                if str(parent) not in kept_folders:
                    (folder / parent).rmdir()


def remove_named(run_dir: Path, names: Iterable[str], files: Files = RUN) -> None:
    """Delete those of the named files that are everstep's."""
    # One file can be the evidence for another, so judge all of them first.
    for name in [name for name in names if is_ours(run_dir, name, files)]:
        (run_dir / name).unlink(missing_ok=True)


# The demo.

DEMO_MARK: Final = "made-by-everstep-demo"
"""It is not hidden, so that `rm -r DIR/*` removes it together with the demo's run."""
_SAVED_FOLDERS: Final = r"checkpoints/(iter_\d{7}|step-\d+-g\d+|everstep)"
_TRACKERS: Final = r"checkpoints/(latest_checkpointed_iteration\.txt|latest_train_state\.pt)"


def clear_for_demo(run_dir: Path) -> None:
    """Remove an earlier demo's run and checkpoints. Raises ForeignFile if they are another's."""
    is_used = (run_dir / "journal.jsonl").exists() or any(run_dir.glob("checkpoints/*"))
    if is_used and not (run_dir / DEMO_MARK).exists():
        raise ForeignFile(
            f"{run_dir} has a run or checkpoints that the demo has not made. Choose another --runs."
        )
    (run_dir / DEMO_MARK).touch()
    for folder in filter(Path.is_dir, _matching(run_dir, _SAVED_FOLDERS)):
        shutil.rmtree(folder)
    remove(run_dir, {_TRACKERS: _by_name, **RUN})


# Other commands.

DATA_PARTS: Final[Files] = {
    r"\d{6}\.bin": lambda path: path.with_suffix(".marks").exists() or _is_blank(path),
    r"\d{6}\.(marks|lengths|json\.partial)|joining": _by_name,
    r"\d{6}\.json": _has(rb'^\{"made_of":'),
}
"""The work of an unfinished `everstep data build`, in PREFIX.parts."""
REPORT: Final = _has(rb"^<!doctype html>.*<style>\s*:root \{ color-scheme: light dark; --ink:")
GPU_CHECK: Final = _has(rb'^\{.*\n  "holds": ')


def check_verification(folder: Path) -> None:
    """Raise ForeignFile if `folder` has any of the names that `everstep verify` writes."""
    written = r"dry-run|torchrun-[12]|kill|in-place|reduced-tp|faults-\d+\.yaml|verify\.json"
    if taken := sorted(path.name for path in folder.glob("*") if re.fullmatch(written, path.name)):
        raise ForeignFile(
            f"{folder} already has {', '.join(taken)}. Give a new --run-dir, such as "
            f"{folder / 'verify'}."
        )


def check_output(path: Path, is_earlier_output: Test) -> None:
    """Raise OSError unless a command can write `path`, and replaces at most its earlier output."""
    if path.is_file() and not is_earlier_output(path):
        raise ForeignFile(
            f"{path} exists, and is not an earlier output of this command. Remove it, or choose "
            "another path."
        )
    is_new = not path.exists()
    path.open("a").close()
    if is_new:
        path.resolve().unlink()
