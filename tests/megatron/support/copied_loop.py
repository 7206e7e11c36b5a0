"""Copies Megatron's training loop, as forks do."""

from importlib.metadata import distribution


def copy_loop(folder, average):
    """Write a copy that imports Megatron's evaluation, and whose setup also returns `average`."""
    source = distribution("megatron-core").locate_file("megatron/training/training.py").read_text()
    source = source.replace("from . ", "from megatron.training ")
    source = source.replace("from .", "from megatron.training.")
    for old, new in (
        ("return model, optimizer, opt", f"return model, {average}, optimizer, opt"),
        ("optimizer, opt_param_scheduler = setup", "_, optimizer, opt_param_scheduler = setup"),
    ):
        assert old in source
        source = source.replace(old, new)
    source += "from megatron.training.training import evaluate_and_print_results\n"
    (folder / "copied_loop.py").write_text(source)
