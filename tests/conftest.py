"""Prepares the tests' process, and reports the tests left out and the planted bugs caught."""

import gc
import os
import signal
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
import typer.testing

from everstep.trainer.model import in_subprocess
from tests import measuring, properties

# Threads of torch that spin while they wait for each other take the cores of other tests.
os.environ.setdefault("OMP_NUM_THREADS", "1")
# With more ranks than cores, one that is woken would take the core from one that holds gloo's lock,
# and spin for it.
os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
os.environ["XDG_CACHE_HOME"] = str(Path(__file__).parents[1] / "build/cache")
in_subprocess._ask = measuring.ask
# CliRunner would build all commands for each call, which takes longer than most of them run.
typer.testing._get_command = cache(typer.testing._get_command)
# Each search for garbage would go through all that torch and thousands of tests have defined.
gc.set_threshold(50_000)
properties.load_profile()

SEPARATE_SUITES = {
    "megatron": (
        "test-megatron-recovery test-megatron-failures test-megatron-loop test-bridge-and-verify"
    ),
    "buckets": "test-buckets chaos-buckets",
    "e2e/installed": "test-wheel",
    "gpu/conformance": "test-conformance",
    "gpu/next_megatron": "test-stock-megatron chaos-next-megatron",
    "gpu/real_nccl": "test-real-nccl",
    "gpu/stock_megatron": "test-stock-megatron",
    "gpu/sweep": "test-conformance chaos-flags chaos-nvidia-cases",
    "gpu/transformer_engine": "chaos-engine",
}
"""Folders that need megatron-core 0.19 or newer, and the targets of make that run them."""
collect_ignore = list(SEPARATE_SUITES)
_DESELECTED_CHAOS = pytest.StashKey[bool]()


def pytest_configure() -> None:
    """Let Ctrl-C reach the jobs of tests, also where a shell started these in the background.

    It then ignores SIGINT for them, and a job leaves an ignored signal ignored.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    properties.scale_examples(items)


def pytest_deselected(items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("chaos"):
            item.config.stash[_DESELECTED_CHAOS] = True


def left_out(config: pytest.Config) -> Iterator[str]:
    """Say which tests below the given paths do not run, and how to run them."""
    paths = [(config.invocation_params.dir / each).resolve() for each in config.args]
    for name, targets in SEPARATE_SUITES.items():
        folder = Path(__file__).resolve().parent / name
        if folder not in paths and any(path in folder.parents for path in paths):
            yield f"Left out tests/{name}, which needs other packages. Run: make {targets}"
    if config.option.markexpr == "not chaos":
        # With -n, only the workers know what they have deselected.
        is_parallel = config.getoption("numprocesses", None)
        if is_parallel or config.stash.get(_DESELECTED_CHAOS, False):
            yield "Left out the slow tests marked chaos. Add: -m 'chaos or not chaos'"


def pytest_collection_finish() -> None:
    """Keep what was imported out of the searches for garbage, of which hypothesis asks for many."""
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
    """Restore the variables that a test changes, which the jobs of later tests would inherit.

    `everstep sample` hides the GPUs, and a model of megatron-core sets its attention backend.
    """
    prefixes = "CUDA_VISIBLE_DEVICES", "NVTE_"
    before = {name: value for name, value in os.environ.items() if name.startswith(prefixes)}
    try:
        return (yield)
    finally:
        for name in [name for name in os.environ if name.startswith(prefixes)]:
            del os.environ[name]
        os.environ.update(before)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List what was left out, and what the tests of planted bugs recorded."""
    for line in left_out(terminalreporter.config):
        terminalreporter.write_line(line, yellow=True)
    caught = [
        value
        for report in terminalreporter.stats.get("passed", [])
        for name, value in report.user_properties
        if name == "planted bug"
    ]
    if caught:
        terminalreporter.section("planted bugs, all caught")
        for line in caught:
            terminalreporter.line(line.splitlines()[0])
