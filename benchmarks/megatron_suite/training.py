"""Trains the suite's cases on emulated GPUs, as stock Megatron and under everstep with a kill.

The output directory holds a copy of the checkout's code, the logs of each case, the stock results,
and ``results.jsonl``. A rerun in the same directory skips the cases that ended bitwise identical,
and reuses the stock results of the others.
"""

from __future__ import annotations

import compileall
import io
import json
import shutil
import subprocess
import sys
import sysconfig
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from importlib.metadata import distribution
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from xxhash import xxh3_64_hexdigest

from benchmarks.megatron_suite import families, shrinking
from benchmarks.megatron_suite.cases import Case
from everstep.trainer.tools.data.token_file import HEADER, write_index

SAME, IMPOSSIBLE, STOCK_FAILS, DIFFERENT = (
    "the same bits",
    "cannot run on the emulator",
    "stock Megatron fails",
    "NOT THE SAME BITS",
)
DATASETS: Final = "megatron/core/datasets"
TOKENIZER: Final = "megatron/core/tokenizers/text/libraries/null_tokenizer.py"
DOCUMENTS, DOCUMENT_TOKENS, DOCUMENT_SENTENCES = 400, 50, 10
WANTED: Final = 0.9
"""The fraction of the cases that run as stock Megatron that must end bitwise identical."""


class Result(NamedTuple):
    """The outcome of a shrunk case, and its reason."""

    kind: str
    reason: str = ""


def check_training(cases: Sequence[Case], checkout: Path, folder: Path, most_ranks: int) -> bool:
    """Train and print each case, and the totals. Return whether enough are bitwise identical."""
    results: list[tuple[Result, int]] = []
    alike = defaultdict[str, list[Case]](list)
    for case in cases:
        small = shrinking.shrunk(case)
        reason = shrinking.why_impossible(case)
        if reason or small.ranks > most_ranks:
            result = Result(IMPOSSIBLE, reason or f"needs more than {most_ranks} ranks")
            print(f"{case.name}: {result.kind}: {result.reason}")
            results.append((result, 1))
        else:
            alike[_digest(small)].append(case)
    runner = CaseRunner(folder, checkout, _with_a_kill, SAME)
    firsts = _unlike_first([shrinking.shrunk(first) for first, *_ in alike.values()])
    for number, small in enumerate(firsts, 1):
        first, *others = alike[_digest(small)]
        print(f"\n[{number}/{len(alike)}] {first.name}, {small.ranks} ranks, {_digest(small)}")
        print(f"  {shrinking.changes(first, small)}", flush=True)
        for other in others:
            print(f"  {other.name} shrinks to the same case")
        result = runner.result_of(small)
        print(f"  => {result.kind}{': ' * bool(result.reason)}{result.reason}", flush=True)
        results.append((result, 1 + len(others)))
    _print_totals(results)
    same = sum(count for result, count in results if result.kind == SAME)
    runnable = same + sum(count for result, count in results if result.kind == DIFFERENT)
    share = same / max(1, runnable)
    print(
        f"\n{same} of the {runnable} cases that run as stock Megatron end bitwise identical "
        f"after a kill: {share:.1%} (target {WANTED:.0%})"
    )
    return share >= WANTED


def _with_a_kill(*job: object) -> Result:
    is_same, details = import_module("tests.megatron.support.suite_runs").with_a_kill(*job)
    return Result(SAME if is_same else DIFFERENT, details)


class CaseRunner:
    """A runner that trains cases as stock Megatron, and stores their results.

    `compare` runs a case under everstep. A case whose stored result has the kind `passed` is not
    run again.
    """

    def __init__(
        self, path: Path, checkout: Path, compare: Callable[..., Result], passed: str
    ) -> None:
        self._compare = compare
        path.mkdir(parents=True, exist_ok=True)
        self._path, self._file = path, path / "results.jsonl"
        self._code = _built_copy(checkout, path / "checkout")
        _add_other_scripts(checkout, self._code)
        self._corpus = _write_corpus(path / "corpus")
        _write_sentences(path / f"corpus{families.SENTENCES}")
        lines = map(json.loads, self._file.read_text().splitlines() if self._file.exists() else ())
        self._passed = {
            line["digest"]: Result(passed, line["reason"])
            for line in lines
            if line["kind"] == passed
        }

    def result_of(self, case: Case) -> Result:
        """Return the result of a shrunk case, running the case unless it has already passed."""
        if (digest := _digest(case)) in self._passed:
            return self._passed[digest]
        result = self._run(case, self._path / digest)
        with self._file.open("a") as file:
            print(json.dumps({"name": case.name, "digest": digest, **result._asdict()}), file=file)
        return result

    def _run(self, case: Case, folder: Path) -> Result:
        # The emulator and the oracle belong to the tests, which are untyped.
        runs = import_module("tests.megatron.support.suite_runs")
        arguments = [word.replace(shrinking.CORPUS, self._corpus) for word in case.arguments]
        arguments += ["--data-cache-path", "indexes"]
        job = self._code, case.script, arguments, case.ranks, case.environment
        stock = runs.stock_run(folder / "stock", *job)
        if isinstance(stock, str):
            return Result(STOCK_FAILS, stock[:200])
        return self._compare(folder / "everstep", *job, stock)


def _digest(case: Case) -> str:
    line = case.arguments, case.ranks, sorted(case.environment.items())
    return xxh3_64_hexdigest(repr(line).encode())


def _unlike_first(cases: list[Case]) -> Iterator[Case]:
    """Yield the cases greedily, by the number of flags per rank that no earlier case had."""
    seen = set[str]()

    def traits(case: Case) -> set[str]:
        return {" ".join((flag, *words)) for flag, words in case.flags.items()}

    while cases:
        best = max(cases, key=lambda case: (len(traits(case) - seen) / case.ranks, -case.ranks))
        cases.remove(best)
        seen |= traits(best)
        yield best


def _built_copy(checkout: Path, copy: Path) -> Path:
    """Copy the checkout's code, and build its dataset helpers and bytecode in the copy.

    This keeps the checkout clean. The installed wheel's compiled helpers are reused if their source
    is the same.
    """
    helpers = copy / DATASETS / f"helpers_cpp{sysconfig.get_config_var('EXT_SUFFIX')}"
    if helpers.exists():
        return copy
    shutil.copytree(checkout / "megatron", copy / "megatron", dirs_exist_ok=True)
    for script in checkout.glob("*.py"):
        shutil.copy(script, copy)
    compileall.compile_dir(copy, quiet=2)
    wheel = Path(str(distribution("megatron-core").locate_file(DATASETS)))
    if (wheel / "helpers.cpp").read_bytes() == (helpers.parent / "helpers.cpp").read_bytes():
        shutil.copy(wheel / helpers.name, helpers)
    else:
        subprocess.run(["make", "-C", helpers.parent], check=True, stdout=sys.stderr)
    return copy


def _add_other_scripts(checkout: Path, copy: Path) -> None:
    for script in (name for name in families.RULES if (checkout / name).exists()):
        (copy / script).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(checkout / script, copy / script)
    (copy / TOKENIZER).write_text((checkout / TOKENIZER).read_text() + families.WORD_PIECES)


def _write_corpus(prefix: Path) -> str:
    """Write a small corpus. Indexing Megatron's 200 million mock tokens would dominate the time."""
    shape = DOCUMENTS, DOCUMENT_TOKENS
    tokens = np.random.default_rng(0).integers(shrinking.VOCABULARY - 1, size=shape, dtype="u2")
    tokens.tofile(prefix.with_suffix(".bin"))
    with prefix.with_suffix(".idx").open("wb") as file:
        write_index(file, tokens.dtype, [np.full(DOCUMENTS, DOCUMENT_TOKENS, np.int32)])
    return str(prefix)


def _write_sentences(prefix: Path) -> None:
    """Write a corpus of multi-sentence documents for BERT. The index ends with the document
    starts."""
    count, length = DOCUMENTS * DOCUMENT_SENTENCES, DOCUMENT_TOKENS // DOCUMENT_SENTENCES
    tokens = np.random.default_rng(0).choice(np.array(families.WORDS, "u2"), count * length)
    tokens.tofile(prefix.with_suffix(".bin"))
    write_index(file := io.BytesIO(), tokens.dtype, [np.full(count, length, np.int32)])
    index, firsts = file.getvalue(), np.arange(0, count + 1, DOCUMENT_SENTENCES, dtype="<i8")
    header = HEADER.pack(*HEADER.unpack_from(index)[:-1], len(firsts))
    sentences = index[HEADER.size : -firsts.itemsize * (count + 1)]
    prefix.with_suffix(".idx").write_bytes(header + sentences + firsts.tobytes())


def _print_totals(results: Sequence[tuple[Result, int]]) -> None:
    runs, cases = Counter[Result](), Counter[Result]()
    for result, count in results:
        runs[result] += result.kind != IMPOSSIBLE
        cases[result] += count
    print(f"\n{cases.total()} training cases\ncases  runs")
    for result, count in cases.most_common():
        print(f"{count:5} {runs[result]:5} {': '.join(filter(None, result))}")
