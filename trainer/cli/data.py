"""``everstep data build | checksum | inspect``: data sets from text, and what is in them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from everstep.elastic.config.paths import located
from everstep.trainer.cli.exit_codes import ExitCode, refuse

app = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")
SHOWN_TOKENS = 100
FORMATS = ("text", "jsonl", "json", "csv", "tsv", "plain-tsv", "parquet")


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
        str, typer.Option(help="byte, tiktoken:FILE (ranks) or hf:tokenizer.json.")
    ] = "byte",
    key: Annotated[str, typer.Option(help="The JSON key or the column with the text.")] = "text",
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
    workers: Annotated[
        int | None,
        typer.Option(min=1, help="Processes; default: one for each core.", show_default=False),
    ] = None,
) -> None:
    """Make a data set for `data.kind: megatron` from text.

    For example: `everstep data build docs/*.md --out data/docs --append-eod`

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
    rules = Rules(tokenizer, key, append_eod or eod is not None, skip_broken, eod, kind)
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
    typer.echo(f"{out}: {record.documents:,} documents, {record.tokens:,} tokens{skipped}")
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
    from everstep.trainer.data.errors import DataError
    from everstep.trainer.data.token_file import open_tokens

    path = located(f"{prefix}.bin")
    sums, written = path.with_suffix(".sums"), path.with_suffix(".sums.written")
    try:
        data = open_tokens(prefix).data
        if data.has_sums:
            for place in range(0, data.size, 1 << 20):
                data.read(place, min(1 << 20, data.size - place))
        else:
            write_sums(path, written)
            written.replace(sums)
    except (DataError, OSError) as error:
        refuse(str(error))
    typer.echo(f"all {data.size:,} bytes of {path} have their checksums in {sums}")


@app.command()
def inspect(
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="Of PREFIX.bin and PREFIX.idx.")],
    document: Annotated[int, typer.Option(min=0, help="Which one to show.")] = 0,
    tokenizer: Annotated[
        str | None,
        typer.Option(help="To decode it; default: the one that made it.", show_default=False),
    ] = None,
) -> None:
    """Print the size of a data set, and how a document begins."""
    from everstep.trainer.data.builder.tokenizers import open_tokenizer
    from everstep.trainer.data.errors import DataError
    from everstep.trainer.data.samples import LOOKED_AT_BYTES, read_record
    from everstep.trainer.data.token_file import open_tokens

    try:
        tokens = open_tokens(prefix)
        record = read_record(prefix)
        documents = len(tokens.lengths)
        if document >= documents:
            raise DataError(f"{prefix} has {documents} documents; the last one is {documents - 1}")
        length = int(tokens.lengths[document])
        ids = tokens.read(document, 0, min(length, SHOWN_TOKENS)).tolist()
    except (DataError, OSError) as error:
        refuse(str(error))
    name = tokenizer or (record.tokenizer if record is not None else None)
    text = "name its tokenizer to read it (--tokenizer)"
    if name is not None:
        try:
            text = repr(open_tokenizer(name).decode(ids))
        except (ValueError, KeyError, OSError) as error:
            text = f"it cannot be read: {error}; name another --tokenizer"
    largest = record.largest_token if record is not None else tokens.largest_token(LOOKED_AT_BYTES)
    typer.echo(f"documents: {documents:,} of {tokens.lengths.min():,} to {tokens.lengths.max():,}")
    typer.echo(f"tokens: {tokens.tokens:,} ({tokens.dtype.name}), the largest is {largest}")
    if record is not None:
        typer.echo(f"tokenizer: {record.tokenizer}, {record.vocabulary:,} ids")
    typer.echo(f"document {document}, {length:,} tokens: {' '.join(map(str, ids))}")
    typer.echo(text)
