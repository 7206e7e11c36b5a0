"""Builds a tokenized data set from text files, in parallel and resumably.

The input is split into parts, which several processes tokenize into the directory PREFIX.parts
(`tools.data.builder.part`). When all parts are done, their tokens are joined into PREFIX.bin, and
the index and the metadata are written. These files have temporary names until they are complete.
Then the directory is removed. A build that is interrupted at any moment resumes from its complete
parts, and the output is the same for any number of processes.
"""

from __future__ import annotations

import fcntl
import hashlib
import multiprocessing
import os
import shutil
import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from everstep.elastic.linux.system_calls import end_with
from everstep.elastic.run_files.ownership import DATA_PARTS, foreign, remove
from everstep.trainer.tools.data.builder.chat import read_template
from everstep.trainer.tools.data.builder.messages import MESSAGES
from everstep.trainer.tools.data.builder.part import (
    PartRecord,
    Rules,
    Slice,
    build_part,
    built_part,
    plan_parts,
    token_type,
)
from everstep.trainer.tools.data.builder.readers import field_of
from everstep.trainer.tools.data.builder.tokenizers import (
    absolute_name,
    digest_of,
    hf_file,
    open_tokenizer,
    tokenizer_name,
)
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.marks import MARKS
from everstep.trainer.tools.data.record import SetRecord
from everstep.trainer.tools.data.token_file import write_index

SUFFIXES: Final = (f"{MARKS}.bin", f"{MARKS}.idx", ".bin", ".idx", ".json")
"""The suffixes of the output files, in the order in which the files appear. The loss mask comes
first, so that chat data never exists without it."""
JOINING: Final = "joining"
"""A marker file in PREFIX.parts that shows that the partial outputs are being merged. It holds a
digest of the inputs."""


class Built(msgspec.Struct, frozen=True):
    """A finished data set, with the numbers of input records that were skipped or truncated."""

    record: SetRecord
    broken: int
    dropped: int
    cut: int
    cut_tokens: int


def build_set(
    paths: Sequence[Path],
    prefix: Path,
    rules: Rules,
    workers: int,
    advanced: Callable[[int, int], None] = lambda done, parts: None,
) -> Built:
    """Build PREFIX.bin, PREFIX.idx and PREFIX.json, and for chat data PREFIX.marks.*.

    `advanced` is called with the number of finished parts and the total number of parts. Raises
    DataError if an input cannot be read, or if another build is writing the same output. Finished
    parts are then kept for the next call.
    """
    for path in paths:
        if not path.is_file():
            kind = "is a directory. Name the files in it" if path.is_dir() else "does not exist"
            raise DataError(f"{path} {kind}.")
    rules = msgspec.structs.replace(rules, tokenizer=tokenizer_name(rules.tokenizer))
    name = absolute_name(rules.tokenizer)
    tokenizer = open_tokenizer(rules.tokenizer, rules.end)
    if rules.append_end and tokenizer.end_of_document is None:
        raise DataError(f"{rules.tokenizer} has no end-of-document token. Name one with --eod.")
    if texts := {path.resolve() for path in paths} & {path.resolve() for path in _files(prefix)}:
        raise DataError(
            f"{texts.pop()} is an input file, and would be overwritten. Choose another --out."
        )
    rules = _resolved(rules, paths)
    folder = Path(f"{prefix}.parts")
    parts = plan_parts(paths, rules.kind)
    tokenizer_digest = f"{digest_of(rules.tokenizer)} {tokenizer.end_of_document}"
    made_of = [_made_of(part, rules, tokenizer_digest) for part in parts]
    whole = hashlib.blake2b("".join(made_of).encode(), digest_size=16).hexdigest()
    # Existing output files may be from this same build, if it was interrupted while joining.
    joining = folder / JOINING
    is_ours = joining.exists() and joining.read_text() == whole
    if not is_ours and (there := next(filter(os.path.lexists, _files(prefix)), None)):
        raise DataError(f"{there} already exists. Remove it, or choose another --out.")
    with _locked(folder):
        if others := foreign(folder, sorted(path.name for path in folder.iterdir()), DATA_PARTS):
            raise DataError(
                f"The build needs {folder} for its work, but has not made {others[0]} in it. "
                "Choose another --out."
            )
        records = _build(parts, rules, folder, made_of, workers, advanced)
        record = SetRecord(
            tokenizer=name,
            vocabulary=tokenizer.vocabulary,
            end_of_document=tokenizer.end_of_document if rules.append_end else None,
            documents=sum(part.documents for part in records),
            tokens=sum(part.tokens for part in records),
            largest_token=max((part.largest_token for part in records), default=0),
            vocabulary_digest=tokenizer.vocabulary_digest(),
            marked_tokens=sum(part.marked_tokens for part in records) if rules.template else None,
            chat_template=rules.template.text if rules.template and rules.template_file else None,
        )
        built = Built(
            record,
            broken=sum(part.broken for part in records),
            dropped=sum(part.dropped for part in records),
            cut=sum(part.cut for part in records),
            cut_tokens=sum(part.cut_tokens for part in records),
        )
        if record.documents == 0 and rules.template:
            raise DataError(
                f"No conversation is left: {built.broken:,} records are invalid, and "
                f"{built.dropped:,} are too long. Build without --skip-broken and --too-long to "
                "see why."
            )
        if record.documents == 0:
            raise DataError("The input files contain no text.")
        joining.write_text(whole)
        _join(prefix, folder, len(parts), record)
        remove(folder, DATA_PARTS)
        with suppress(OSError):
            folder.rmdir()
    return built


def _resolved(rules: Rules, paths: Sequence[Path]) -> Rules:
    """Return the build options with the tokenizer's local file, and the chat key and template.

    These are resolved once, so that all processes use the same values and none contacts the hub.
    """
    first = next((path for path in paths if path.stat().st_size), paths[0])
    field = field_of(first, rules.kind, rules.key)
    kind, _, name = rules.tokenizer.partition(":")
    if field.is_chat:
        if kind != "hf":
            raise DataError(
                f"{first} has conversations, but the tokenizer "
                f"{rules.tokenizer} has no chat template. Give the model's tokenizer with "
                "--tokenizer hf:OWNER/NAME or hf:FOLDER."
            )
        template = read_template(rules.tokenizer, rules.template_file)
        rules = msgspec.structs.replace(rules, key=field.key, template=template)
    elif rules.template_file or rules.seq_length:
        raise DataError(
            f"--chat-template and --seq-length apply only to conversations, but {first} does not "
            "begin with one. Remove these options, or name the list of messages, as in --key "
            f"{MESSAGES}."
        )
    return (
        msgspec.structs.replace(rules, tokenizer=f"hf:{hf_file(name)}") if kind == "hf" else rules
    )


def _files(prefix: Path) -> list[Path]:
    return [Path(f"{prefix}{suffix}") for suffix in SUFFIXES]


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock the work directory PREFIX.parts against other builds of the same data set."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY)
    except OSError as error:
        raise DataError(f"{folder} cannot be created: {error.strerror}.") from None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        raise DataError(f"Another process is writing {folder}. Wait until it ends.") from None
    finally:
        os.close(descriptor)


def _made_of(part: Sequence[Slice], rules: Rules, tokenizer: str) -> str:
    """Return a digest of all inputs from which one part of a data set is tokenized.

    Files are represented by their size and mtime. The digest ignores --skip-broken, because a part
    without invalid records does not depend on it.
    """
    rules = msgspec.structs.replace(rules, skip_broken=False)
    found = hashlib.blake2b(msgspec.json.encode((part, rules, tokenizer)), digest_size=16)
    for path in dict.fromkeys(span.path for span in part):
        stat = Path(path).stat()
        found.update(f"{stat.st_size} {stat.st_mtime_ns}".encode())
    return found.hexdigest()


def _build(
    parts: Sequence[Sequence[Slice]],
    rules: Rules,
    folder: Path,
    made_of: Sequence[str],
    workers: int,
    advanced: Callable[[int, int], None],
) -> list[PartRecord]:
    """Tokenize the parts of the data set that are missing, and return the metadata of all parts."""
    records = {
        place: built_part(_target(folder, place), made_of[place], rules)
        for place in range(len(parts))
    }
    missing = [place for place, record in records.items() if record is None]
    advanced(len(parts) - len(missing), len(parts))
    # Forked processes would inherit this process's threads and terminal.
    context = multiprocessing.get_context("spawn")
    pool = ProcessPoolExecutor(min(workers, len(missing)) or 1, context, _begin, (os.getpid(),))
    try:
        futures = {
            pool.submit(
                _build_one, parts[place], rules, _target(folder, place), made_of[place]
            ): place
            for place in missing
        }
        for done, future in enumerate(as_completed(futures), start=len(parts) - len(missing) + 1):
            records[futures[future]] = future.result()
            advanced(done, len(parts))
    except BrokenProcessPool:
        raise DataError(
            "A build process was killed, probably because it ran out of memory. Tokenizing can "
            "take many times the size of the text. Rerun the command with fewer --workers to "
            "resume."
        ) from None
    except BaseException:
        pool.shutdown(wait=False, cancel_futures=True)
        for process in multiprocessing.active_children():
            process.terminate()
        raise
    pool.shutdown()
    return [record for record in records.values() if record is not None]


def _begin(parent: int) -> None:
    """Make a pool process end with its parent, and leave Ctrl-C to the parent."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if not end_with(parent):
        os._exit(1)


def _build_one(part: Sequence[Slice], rules: Rules, target: Path, made_of: str) -> PartRecord:
    return build_part(part, rules, open_tokenizer(rules.tokenizer, rules.end), target, made_of)


def _target(folder: Path, place: int) -> Path:
    return folder / f"{place:06}"


def _join(prefix: Path, folder: Path, parts: int, record: SetRecord) -> None:
    """Concatenate the separately tokenized parts into the data set's output files."""
    sets = {"": (".bin", token_type(record.vocabulary))}
    if record.marked_tokens is not None:
        sets[MARKS] = (".marks", np.dtype("u1"))
    files = {
        suffix: Path(f"{prefix}{suffix}.written")
        for suffix in SUFFIXES
        if MARKS in sets or not suffix.startswith(MARKS)
    }
    lengths = [np.fromfile(f"{_target(folder, place)}.lengths", "<i4") for place in range(parts)]
    for name, (of_part, dtype) in sets.items():
        with files[f"{name}.bin"].open("wb") as whole:
            for place in range(parts):
                with Path(f"{_target(folder, place)}{of_part}").open("rb") as part:
                    shutil.copyfileobj(part, whole, 1 << 20)
        with files[f"{name}.idx"].open("wb") as index:
            write_index(index, dtype, lengths)
    files[".json"].write_bytes(msgspec.json.format(msgspec.json.encode(record)) + b"\n")
    for suffix, file in files.items():
        with file.open("rb") as written:
            os.fsync(written.fileno())
        file.replace(f"{prefix}{suffix}")
