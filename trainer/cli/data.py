"""``everstep data``, which builds and inspects datasets, and finds the documents of a batch."""

from __future__ import annotations

import json
import os
import shlex
from enum import StrEnum
from itertools import groupby
from pathlib import Path
from typing import Annotated

import typer

from everstep.elastic.config.paths import located
from everstep.health.formatting import counted
from everstep.trainer.cli.options import (
    AsJson,
    ExistingRun,
    refuse,
    refusing,
)
from everstep.trainer.launch.exit_codes import ExitCode

app = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")
SHOWN_TOKENS = 100
FORMATS = ("text", "jsonl", "json", "csv", "tsv", "plain-tsv", "parquet")
TooLong = StrEnum("TooLong", ["refuse", "drop", "cut"])
Prefix = Annotated[
    str, typer.Argument(metavar="PREFIX", help="The dataset's path, without .bin or .idx.")
]


@app.command()
def build(
    paths: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE...",
            help="The input files, which may be compressed: JSONL, JSON arrays, CSV, TSV, Parquet, "
            "or text with one document per file.",
        ),
    ],
    out: Annotated[
        Path,
        typer.Option(
            "--out",
            metavar="PREFIX",
            help="Write the dataset to PREFIX.bin, PREFIX.idx and PREFIX.json. Existing files "
            "are never overwritten.",
        ),
    ],
    tokenizer: Annotated[
        str,
        typer.Option(
            help="The tokenizer: `byte`, `tiktoken:FILE`, or `hf:` followed by a Hugging Face "
            "model name, a directory or a tokenizer.json. You may omit `hf:` before a path or "
            "OWNER/NAME. Truncation, padding and dropout in a tokenizer.json are ignored. An "
            "unknown tiktoken file splits text as cl100k does."
        ),
    ] = "byte",
    key: Annotated[
        str,
        typer.Option(help="The JSON key or the column that has the text or the list of messages."),
    ] = "text",
    append_eod: Annotated[
        bool,
        typer.Option(
            "--append-eod",
            help="End each document with the tokenizer's end-of-document token, and print its ID. "
            "The ID is 256 for `byte`. For `hf:`, the token is the `eos_token` of "
            "`tokenizer_config.json`, or else a common one such as `</s>`. For `tiktoken:`, the ID "
            "is 50256 (r50k, p50k), 100257 (cl100k), 199999 (o200k), 128001 (Llama 3), or else a "
            "new ID after the last one.",
        ),
    ] = False,
    eod: Annotated[
        str | None,
        typer.Option(
            metavar="TOKEN", help="End each document with this token, given as its ID or its text."
        ),
    ] = None,
    kind: Annotated[
        str | None,
        typer.Option(
            "--format",
            help=f"The input format: {', '.join(FORMATS)}. By default it is detected from each "
            "file's content and name. A CSV or TSV file must start with a header, which shows the "
            "separator (comma, semicolon, vertical bar or tab). In plain-tsv, quotes are ordinary "
            "text.",
        ),
    ] = None,
    skip_broken: Annotated[
        bool,
        typer.Option("--skip-broken", help="Skip lines that cannot be parsed, instead of failing."),
    ] = False,
    chat_template: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="A Jinja chat template to use instead of the tokenizer's. The template also gets "
            "a record's tools and all fields of each message. Exports of a model that was trained "
            "on this dataset include the template.",
        ),
    ] = None,
    seq_length: Annotated[
        int | None,
        typer.Option(min=1, help="The sequence length into which each conversation must fit."),
    ] = None,
    too_long: Annotated[
        TooLong,
        typer.Option(
            help="How to handle a conversation that exceeds --seq-length. `cut` keeps its "
            "beginning if that has a token with a loss, and otherwise drops it."
        ),
    ] = TooLong.refuse,
    workers: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="The number of tokenizer processes. The default is one per CPU core.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Tokenize text or conversations into Megatron's .bin/.idx format.

    For example: `everstep data build docs/*.md --out data/docs --append-eod`

    Input text must be UTF-8, or UTF-16 or UTF-32 with a byte-order mark. All line endings become
    line feeds. Records with a list of `messages` are rendered with the chat template of an `hf:`
    tokenizer, and PREFIX.marks.bin marks the assistant's tokens for a script's loss mask.

    Files may be compressed as .gz, .bz2, .xz or .zst, but only uncompressed UTF-8 JSONL files are
    split among several processes. JSON arrays, .zst files and all tokenizers except `byte` need
    everstep's `data` extra, and Parquet needs pyarrow. A conversation may also have `tools` and a
    `system` prompt, and an answer with `"weight": 0` is not marked.

    If the command is interrupted, rerun it to resume from the work in PREFIX.parts. The output is
    the same for any number of workers.
    """
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

    from everstep.trainer.tools.data.builder.data_set import build_set
    from everstep.trainer.tools.data.builder.part import Rules
    from everstep.trainer.tools.data.errors import DataError

    columns = ("{task.description}", BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    if kind not in (None, *FORMATS):
        refuse(f"--format {kind}: There is no such format. Choose from: {', '.join(FORMATS)}.")
    if too_long != TooLong.refuse and seq_length is None:
        refuse(f"--too-long {too_long} needs --seq-length. Give the job's sequence length.")
    rules = Rules(
        *(tokenizer, key, append_eod or eod is not None, skip_broken, eod, kind),
        *(chat_template, seq_length, too_long.value),
    )
    try:
        with Progress(*columns, transient=True) as progress:
            task = progress.add_task("parts", total=None)
            built = build_set(
                [located(path) for path in paths],
                located(out),
                rules,
                workers or len(os.sched_getaffinity(0)),
                lambda done, parts: progress.update(task, completed=done, total=parts),
            )
    except (DataError, OSError) as error:
        refuse(str(error))
    except KeyboardInterrupt:
        typer.echo("The build was interrupted. Rerun the same command to resume it.", err=True)
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    record = built.record
    skipped = f" Skipped {counted(built.broken, 'broken line')}." if built.broken else ""
    is_chat = record.marked_tokens is not None
    size = f"{record.documents:,} {'conversations' if is_chat else 'documents'}"
    marked = f", {record.marked_tokens:,} of them marked for the loss" if is_chat else ""
    typer.echo(f"{out}: {size}, {record.tokens:,} tokens{marked}.{skipped}")
    if too_long == TooLong.drop:
        typer.echo(f"{built.dropped:,} conversations were too long, and were dropped.")
    elif too_long == TooLong.cut:
        typer.echo(
            f"{built.cut:,} conversations were cut, by {built.cut_tokens:,} tokens in total. "
            f"{built.dropped:,} were dropped, because no token of an answer was left."
        )
    if record.end_of_document is not None and eod is None:
        typer.echo(
            f"Each document ends with token ID {record.end_of_document}. Use --eod to choose "
            "another token."
        )
    if is_chat:
        typer.echo("pretrain_gpt.py ignores the marks, and computes a loss on all tokens.")
    flags = ["--data-path", str(out), *_tokenizer_flags(record.tokenizer, record.vocabulary)]
    if "NullTokenizer" in flags and record.end_of_document not in (None, record.vocabulary - 1):
        flags += ["--null-tokenizer-eod-id", str(record.end_of_document)]
    typer.echo(f"To train on this dataset, pass Megatron: {shlex.join(flags)}")


def _tokenizer_flags(tokenizer: str, vocabulary: int) -> list[str]:
    kind, _, model = tokenizer.partition(":")
    if kind == "hf" and not Path(model).is_file():
        return ["--tokenizer-type", "HuggingFaceTokenizer", "--tokenizer-model", model]
    # Megatron cannot load the others, but needs only their size to train on token IDs.
    return ["--tokenizer-type", "NullTokenizer", "--vocab-size", str(vocabulary)]


@app.command()
def inspect(
    prefix: Prefix,
    document: Annotated[
        int, typer.Option(min=0, help="The number of the document to show, counted from 0.")
    ] = 0,
    tokenizer: Annotated[
        str | None,
        typer.Option(
            help="The tokenizer for decoding. The default is the one that built the dataset.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Print the size of a dataset, and the beginning of one document.

    A conversation is printed in full, with labels that show which tokens count toward the loss.
    """
    from everstep.trainer.tools.data.builder.tokenizers import open_tokenizer
    from everstep.trainer.tools.data.errors import DataError
    from everstep.trainer.tools.data.marks import open_marks
    from everstep.trainer.tools.data.record import read_record
    from everstep.trainer.tools.data.token_file import LOOKED_AT_BYTES, open_tokens

    try:
        tokens = open_tokens(prefix)
        record = read_record(prefix)
        documents = len(tokens.lengths)
        if document >= documents:
            raise DataError(
                f"--document {document}: {prefix} has only {documents} documents. The last one is "
                f"{documents - 1}."
            )
        length = int(tokens.lengths[document])
        marks = open_marks(tokens)
        ids = tokens.read(document, 0, length if marks else min(length, SHOWN_TOKENS)).tolist()
        runs = [("", ids)]
        if marks is not None:
            pairs = zip(marks.read(document, 0, length).tolist(), ids, strict=True)
            runs = [
                ("loss:    " if is_marked else "no loss: ", [token for _, token in run])
                for is_marked, run in groupby(pairs, lambda pair: pair[0])
            ]
    except (DataError, OSError) as error:
        refuse(str(error))
    name = tokenizer or (record.tokenizer if record is not None else None)
    lines = [f"{label}{len(run):,} tokens" for label, run in runs if label]
    text = "\n".join([*lines, "Give --tokenizer to decode the document."])
    if name is not None:
        try:
            decode = open_tokenizer(name).decode
            text = "\n".join(f"{label}{decode(run)!r}" for label, run in runs)
        except (ValueError, KeyError, OSError) as error:
            text = f"The document cannot be decoded ({error}). Give another --tokenizer."
    largest = record.largest_token if record is not None else tokens.largest_token(LOOKED_AT_BYTES)
    typer.echo(
        f"documents: {documents:,}, with {tokens.lengths.min():,} to {tokens.lengths.max():,} "
        "tokens each"
    )
    typer.echo(f"tokens: {tokens.tokens:,} ({tokens.dtype.name}), the largest is {largest}")
    if record is not None:
        typer.echo(f"tokenizer: {record.tokenizer}, {record.vocabulary:,} ids")
        if record.marked_tokens is not None:
            typer.echo(f"marked for the loss: {record.marked_tokens:,} tokens")
    typer.echo(f"document {document}, {length:,} tokens: {' '.join(map(str, ids[:SHOWN_TOKENS]))}")
    typer.echo(text)


@app.command()
def batch(
    run_dir: ExistingRun,
    iteration: Annotated[
        int,
        typer.Option(
            min=1, help="Megatron's iteration, counted from 1. It is the journal's step plus 1."
        ),
    ],
    documents: Annotated[
        int, typer.Option(min=0, help="How many documents to list for each dataset.")
    ] = 10,
    tokenizer: Annotated[
        str | None,
        typer.Option(
            help="Show excerpts, decoded with this tokenizer (see `everstep data build`)."
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Show the datasets and documents that an iteration reads.

    The job may be running or stopped, and the iteration may have been skipped or rolled back. The
    command needs the job's data and Megatron's cached indexes, but no GPU. `--json` has every
    sample's documents, with offsets and lengths.

    Documents count from 0, as in `everstep data inspect --document`. The files must be under the
    paths that rank 0 used. Without `--data-cache-path`, the order of a blend is computed again, in
    10 bytes of memory for each sample so far. For an iteration that the job has not reached, the
    command assumes that the batch size and the blend stay as they are.
    """
    from rich.console import Console

    from everstep.trainer.tools.data.batch_text import batch_lines
    from everstep.trainer.tools.data.batches import find_batch
    from everstep.trainer.tools.data.builder.tokenizers import open_tokenizer
    from everstep.trainer.tools.data.errors import DataError
    from everstep.trainer.tools.data.megatron_indexes import passages_of

    with refusing(DataError, ValueError, OSError):
        data, samples = find_batch(run_dir, iteration - 1)
        with Console(stderr=True).status("Reading the indexes") as progress:
            passages = passages_of(data, samples, progress.update)
            decode = open_tokenizer(tokenizer).decode if tokenizer else None
            lines = list(batch_lines(passages, documents, decode))
    if as_json:
        listed = [passage._asdict() for passage in passages]
        typer.echo(json.dumps({"iteration": iteration, "passages": listed}))
    else:
        typer.echo(f"Iteration {iteration} reads samples {samples[0]} to {samples[-1]}.")
        typer.echo("\n".join(lines))
