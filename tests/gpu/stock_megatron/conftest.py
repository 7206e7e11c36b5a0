import pytest

from tests.gpu.stock_megatron.oracle import run_stock, words


@pytest.fixture(scope="session")
def stock(tmp_path_factory):
    """`run_stock` without its folder. A run that was asked for before is not made again, so treat
    the result and its folder as read-only."""
    made = {}

    def run(*flags, **options):
        key = repr((words(*flags), sorted(options.items())))
        if key not in made:
            made[key] = run_stock(tmp_path_factory.mktemp("stock") / "run", *flags, **options)
        return made[key]

    return run
