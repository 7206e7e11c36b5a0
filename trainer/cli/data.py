"""``everstep data build | checksum | inspect``: data sets from text, and what is in them."""

from __future__ import annotations

import os
from enum import StrEnum
from itertools import groupby
from pathlib import Path
from typing import Annotated

import typer

from everstep.elastic.config.paths import located
from everstep.trainer.cli.options import refuse
from everstep.trainer.launch.exit_codes import ExitCode

app = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")
SHOWN_TOKENS = 100
FORMATS = ("text", "jsonl", "json", "csv", "tsv", "plain-tsv", "parquet")
TooLong = StrEnum("TooLong", ["refuse", "drop", "cut"])


@app.command()
def build(
    paths: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE...",
            help="JSON lines or arrays, CSV, TSV, Parquet, or one document a file; also packed.",
        ),
    ],
    out: Annotated[
        Path, typer.Option("--out", metavar="PREFIX", help="Write PREFIX.bin, .idx, .sums, .json.")
    ],
    tokenizer: Annotated[
        str,
        typer.Option(
            help="byte, tiktoken:FILE (ranks), or hf: and a hub name, a folder or a tokenizer.json."
        ),
    ] = "byte",
    key: Annotated[
        str, typer.Option(help="The JSON key or the column with the text, or the list of messages.")
    ] = "text",
    append_eod: Annotated[
        bool, typer.Option("--append-eod", help="End each document with the tokenizer's token.")
    ] = False,
    eod: Annotated[
        str | None, typer.Option(metavar="TOKEN", help="End each document with this id or token.")
    ] = None,
    kind: Annotated[
        str | None,
        typer.Option("--format", help=f"{', '.join(FORMATS)}; default: by content and name."),
    ] = None,
    skip_broken: Annotated[
        bool, typer.Option("--skip-broken", help="Leave lines out that cannot be read.")
    ] = False,
    chat_template: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="A Jinja chat template to use instead of the tokenizer's."
        ),
    ] = None,
    seq_length: Annotated[
        int | None, typer.Option(min=1, help="The sequence length that conversations must fit.")
    ] = None,
    too_long: Annotated[
        TooLong, typer.Option(help="What to do with a conversation that exceeds --seq-length.")
    ] = TooLong.refuse,
    workers: Annotated[
        int | None,
        typer.Option(min=1, help="Processes; default: one for each core.", show_default=False),
    ] = None,
) -> None:
    """Make a data set for `data.kind: megatron` from text or conversations.

    For example: `everstep data build docs/*.md --out data/docs --append-eod`

    Records with a list of `messages` are rendered with the chat template of an `hf:` tokenizer,
    and the assistant's tokens are marked for the loss, in PREFIX.marks.bin.

    After an end at any moment, the same command goes on where it was. The files are the same for
    any number of workers.
    """
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

    from everstep.trainer.data.builder.data_set import build_set
    from everstep.trainer.data.builder.part import Rules
    from everstep.trainer.data.errors import DataError

    columns = ("{task.description}", BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    if kind not in (None, *FORMATS):
        refuse(f"--format {kind}: write one of {', '.join(FORMATS)}")
    if too_long != TooLong.refuse and seq_length is None:
        refuse(f"--too-long {too_long} needs --seq-length, the train.seq_length of the job")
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
        typer.echo("interrupted; the same command goes on with what is done", err=True)
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    record = built.record
    skipped = f"; {built.broken} broken lines were left out" if built.broken else ""
    is_chat = record.marked_tokens is not None
    size = f"{record.documents:,} {'conversations' if is_chat else 'documents'}"
    marked = f", {record.marked_tokens:,} of them marked for the loss" if is_chat else ""
    typer.echo(f"{out}: {size}, {record.tokens:,} tokens{marked}{skipped}")
    if too_long == TooLong.drop:
        typer.echo(f"{built.dropped:,} conversations were too long, and were dropped")
    elif too_long == TooLong.cut:
        typer.echo(
            f"{built.cut:,} conversations were cut, by {built.cut_tokens:,} tokens in all; "
            f"{built.dropped:,} were dropped, as no token of an answer was left"
        )
    if record.end_of_document is not None and eod is None:
        typer.echo(f"each ends with id {record.end_of_document}; --eod chooses another one")
    typer.echo(
        f"to train on it: --set data.kind=megatron --set data.path={out} "
        f"--set model.vocab_size={record.vocabulary}"
    )


@app.command()
def checksum(
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="Of PREFIX.bin and PREFIX.idx.")],
) -> None:
    """Write PREFIX.sums for a data set that is whole; jobs hold all that they read against it.

    Where that file exists, all of the data set is held against it.
    """
    from everstep.trainer.data.checksums import write_sums
    from everstep.trainer.data.conversations import open_marks
    from everstep.trainer.data.errors import DataError
    from everstep.trainer.data.token_file import open_tokens

    try:
        tokens = open_tokens(prefix)
        for file in filter(None, (tokens, open_marks(tokens))):
            path, data = located(f"{file.prefix}.bin"), file.data
            sums, written = path.with_suffix(".sums"), path.with_suffix(".sums.written")
            if data.has_sums:
                for place in range(0, data.size, 1 << 20):
                    data.read(place, min(1 << 20, data.size - place))
            else:
                write_sums(path, written)
                written.replace(sums)
            typer.echo(f"all {data.size:,} bytes of {path} have their checksums in {sums}")
    except (DataError, OSError) as error:
        refuse(str(error))


@app.command()
def inspect(
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="Of PREFIX.bin and PREFIX.idx.")],
    document: Annotated[int, typer.Option(min=0, help="Which one to show.")] = 0,
    tokenizer: Annotated[
        str | None,
        typer.Option(help="To decode it; default: the one that made it.", show_default=False),
    ] = None,
) -> None:
    """Print the size of a data set, and how a document begins.

    A conversation is printed whole, and shows which of its tokens have a loss.
    """
    from everstep.trainer.data.builder.tokenizers import open_tokenizer
    from everstep.trainer.data.conversations import open_marks
    from everstep.trainer.data.errors import DataError
    from everstep.trainer.data.record import read_record
    from everstep.trainer.data.samples import LOOKED_AT_BYTES
    from everstep.trainer.data.token_file import open_tokens

    try:
        tokens = open_tokens(prefix)
        record = read_record(prefix)
        documents = len(tokens.lengths)
        if document >= documents:
            raise DataError(f"{prefix} has {documents} documents; the last one is {documents - 1}")
        length = int(tokens.lengths[document])
        marks = open_marks(tokens)
        ids = tokens.read(document, 0, length if marks else min(length, SHOWN_TOKENS)).tolist()
        runs = [("", ids)]
        if marks is not None:
            pairs = zip(marks.read(document, 0, length).tolist(), ids, strict=True)
            runs = [
                ("loss:    " if is_marked else "no loss: ", [each for _, each in run])
                for is_marked, run in groupby(pairs, lambda pair: pair[0])
            ]
    except (DataError, OSError) as error:
        refuse(str(error))
    name = tokenizer or (record.tokenizer if record is not None else None)
    lines = [f"{label}{len(run):,} tokens" for label, run in runs if label]
    text = "\n".join([*lines, "name its tokenizer to read it (--tokenizer)"])
    if name is not None:
        try:
            decode = open_tokenizer(name).decode
            text = "\n".join(f"{label}{decode(run)!r}" for label, run in runs)
        except (ValueError, KeyError, OSError) as error:
            text = f"it cannot be read: {error}; name another --tokenizer"
    largest = record.largest_token if record is not None else tokens.largest_token(LOOKED_AT_BYTES)
    typer.echo(f"documents: {documents:,} of {tokens.lengths.min():,} to {tokens.lengths.max():,}")
    typer.echo(f"tokens: {tokens.tokens:,} ({tokens.dtype.name}), the largest is {largest}")
    if record is not None:
        typer.echo(f"tokenizer: {record.tokenizer}, {record.vocabulary:,} ids")
        if record.marked_tokens is not None:
            typer.echo(f"marked for the loss: {record.marked_tokens:,} tokens")
    typer.echo(f"document {document}, {length:,} tokens: {' '.join(map(str, ids[:SHOWN_TOKENS]))}")
    typer.echo(text)
