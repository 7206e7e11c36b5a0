"""Small data sets whose tokens show whether `everstep data batch` names the right documents."""

import json

import numpy
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.tools.data.token_file import write_index


def write_datasets(folder):
    """Write `web` and `code`, and return their documents by prefix. Some have no tokens."""
    random, datasets = numpy.random.default_rng(0), {}
    for name in "web", "code":
        lengths = numpy.array([0, 1, *random.integers(1, 50, 20)], "i4")
        documents = [random.integers(33, 60, length).astype("u2") for length in lengths]
        numpy.concatenate(documents).tofile(folder / f"{name}.bin")
        with (folder / f"{name}.idx").open("wb") as index:
            write_index(index, numpy.dtype("u2"), [lengths])
        datasets[str(folder / name)] = documents
    return datasets


def show_batch(run_dir, iteration, *options):
    return CliRunner().invoke(
        app, ["data", "batch", str(run_dir), f"--iteration={iteration}", *options]
    )


def shown_samples(run_dir, iteration, datasets):
    """The tokens of each sample, put together from the passages that the command names."""
    shown, samples = show_batch(run_dir, iteration, "--json"), {}
    assert shown.exit_code == 0, shown.output
    for it in json.loads(shown.stdout)["passages"]:
        tokens = datasets[it["dataset"]][it["document"]][it["offset"] :][: it["tokens"]]
        samples.setdefault(it["sample"], []).extend(tokens.tolist())
    return [*samples.values()]
