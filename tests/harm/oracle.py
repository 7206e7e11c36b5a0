"""Fails a test whose job has harmed what the user had. `tests.harm` has the rules."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from fnmatch import fnmatch
from pathlib import Path

from tests.harm.checkpoints import SaveFolder
from tests.harm.files import contains, files_in, planted, version
from tests.harm.flags import Flags
from tests.harm.journal import Journal

SECRET = "made-up-7c41e09b5d"[::-1]
"""Reversed, since the copy of a job's code may include this file."""
SECRETS = {"PLANTED_API_KEY": SECRET, "PLANTED_CHAT": f"https://chat.invalid/{SECRET}"}
"""For the job's environment. Only one of the names gives its secret away."""
IN_RUN_DIR = (
    "NOTES.txt",
    "plots/loss.svg",
    "tokens.cache",
    "figures_of_the_paper.cache",
    "logs/slurm-1.out",
    "logs/train.log",
    "batches/first.json",
    "prometheus/nodes.json",
    "injected/README",
    "checkpoints/NOTES.txt",
)
"""Most of these lie among everstep's own files, or have similar names."""
IN_SAVE = ("NOTES.txt", "upload.partial", "released/model.safetensors")
LOOK_SECONDS = 0.05


class Harm(AssertionError):
    """The message has a line for each harmed file."""


@contextmanager
def no_harm(folder, run_dir, *flags, damages=(), makes_folders=True):
    """Watch the jobs that run within the block, which need `SECRETS` in their environment.

    All paths may be relative to `folder`, also those in the script's `flags`. `damages` are
    patterns of the files and checkpoints that the test itself harms meanwhile. Without
    `makes_folders`, nothing is planted in a run directory or --save that does not exist yet.
    """
    folder = Path(folder).resolve()
    with Oracle(folder, run_dir, Flags(flags)) as oracle:
        oracle.begin(makes_folders=makes_folders)
        with _repeating(oracle.look):
            yield oracle
        found = [(os.path.relpath(path, folder), harm) for path, harm in oracle.harms()]
    lines = [f"{name} {harm}" for name, harm in found if not _matches(name, damages)]
    if lines:
        raise Harm("\n".join([f"The job in {folder} did harm:", *lines]))


class Oracle(ExitStack):
    def __init__(self, folder, run_dir, flags):
        super().__init__()
        self._folder = folder
        self._flags = flags
        self._run_dir = (folder / run_dir).resolve()
        # Those of the tests' scripts that choose a --save themselves call it so.
        self._save = self._path("save") or folder / "saved"
        self._lock = threading.Lock()

    def begin(self, *, makes_folders):
        loads = {self._path("load"), self._path("pretrained-checkpoint")} - {None}
        self._loads = [each for each in loads if each.exists()]
        self._plants = [
            folder / name
            for folder, names in ((self._run_dir, IN_RUN_DIR), (self._path("save"), IN_SAVE))
            if folder and (makes_folders or folder.exists())
            for name in names
        ]
        self.enter_context(planted(self._plants))
        skipped = (self._save / "everstep/skipped").glob("iter_*")
        set_aside = [path for each in skipped for path in files_in(each)]
        kept = *self._plants, *set_aside, *self._loaded_files()
        self._versions = {path: version(path) for path in kept}

        journal = Journal(self._run_dir)
        rolling = self._path("non-persistent-global-ckpt-dir") or self._save / "non_persistent"
        self._saves = [SaveFolder(self._save, journal)]
        if self._flags.text("non-persistent-ckpt-type"):
            self._saves.append(SaveFolder(rolling, journal, is_persistent=False))
        for each in self._saves:
            self.enter_context(closing(each))

    def look(self):
        with self._lock:
            for each in self._saves:
                each.look()

    def harms(self):
        for path, before in self._versions.items():
            if version(path) != before:
                yield path, "was changed" if path.exists() else "was deleted"
        for path in self._loaded_files() - self._versions.keys():
            yield path, "was added to a folder that the job only loads"
        for each in self._saves:
            yield from each.harms(self._flags)
        composed = *files_in(self._run_dir), *files_in(self._save / "everstep")
        for path in {*composed, *self._save.glob("*")}:
            if contains(path, SECRET):
                yield path, "has a secret from the environment"

    def _loaded_files(self):
        written = {self._save, self._run_dir}
        found = (path for each in self._loads for path in files_in(each))
        return {path for path in found if written.isdisjoint(path.parents)}

    def _path(self, flag):
        # A bucket is out of sight, and a directory `msc:` would hide that a job has used one.
        text = self._flags.text(flag).replace("msc://", "bucket-")
        return (self._folder / text).resolve() if text else None


def _matches(name, patterns):
    return any(fnmatch(name, pattern) for pattern in patterns)


@contextmanager
def _repeating(look):
    is_over = threading.Event()

    def repeat():
        while not is_over.wait(LOOK_SECONDS):
            look()

    with ThreadPoolExecutor(1, "harm-oracle") as thread:
        looks = thread.submit(repeat)
        try:
            yield
        finally:
            is_over.set()
        looks.result()
