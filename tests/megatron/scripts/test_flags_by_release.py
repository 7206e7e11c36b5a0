"""A flag that Megatron renames would match nothing in the adapter's `limits.py` files.

flags_by_release.txt has each flag with the releases that take it, and with `dev` if that branch did
in August 2026. EVERSTEP_REWRITE=1 stores the installed release's flags.
"""

import ast
import os
import re
from argparse import ArgumentParser
from importlib import import_module
from pathlib import Path

import pytest

from everstep.elastic.run_files.flag_texts import FLAGS_BY_RELEASE as STORED
from everstep.trainer import features
from everstep.trainer.config.versions import NEWEST_MEGATRON
from everstep.trainer.hooks.names import imported_version
from everstep.trainer.tools.weights.flag_defaults import FlagDefaults

NEWEST = NEWEST_MEGATRON.rpartition(".")[0]
FEATURES = Path(features.__file__).parent
LIMITS = {
    ".".join(it.relative_to(FEATURES).parent.parts): it
    for it in sorted(FEATURES.rglob("limits.py"))
}
# The flags that the newest release lacks, each with its name there, or None if it has none.
OTHER_NAMES = {
    "chunked_optimizer_state_offload": None,
    "cp_partition_mode": "attention_cp_layout",
    "enable_hyper_connections": "enable_mhc_connections",
    "head_wise_attn_gate": None,
    "hybrid_context_parallel": "dynamic_context_parallel",
    "linear_attention_type": "experimental_attention_variant",
    "logits_load_dir": "logits_load_directory",
    "logits_save_dir": "logits_save_directory",
    "moe_n_hash_layers": "moe_num_hash_layers",
    "moe_ncclep_use_symm_mem": "moe_ncclep_zero_copy",
    "moe_use_legacy_grouped_gemm": None,
    "offload_optimizer_states": None,
    "use_custom_fsdp": None,
    "use_legacy_models": None,
}
# A field of the model's config, and the flags that ModelOpt's scripts add.
NOT_IN_THE_PARSER = {"cpu_offloading", "export_kd_teacher_load", "export_quant_cfg"}


def stored():
    return {flag: {*rest} for flag, *rest in map(str.split, STORED.read_text().splitlines())}


def flags_of(release):
    return {flag for flag, releases in stored().items() if release in releases}


def flags_in(file):
    """Return the stored flags that a file's strings name, among them f"logits_{use}_dir"."""
    patterns = []
    for node in ast.walk(ast.parse(file.read_text())):
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        words = [str(it.value) if isinstance(it, ast.Constant) else "" for it in parts]
        if re.fullmatch(r"\w+", "".join(words)):
            patterns.append("".join(word or ".*" for word in words))
    return {*filter(re.compile("|".join(patterns)).fullmatch, stored())}


def test_the_installed_megatron_has_the_stored_flags():
    from megatron.training.arguments import add_megatron_arguments

    release = "{}.{}".format(*imported_version())
    found = {action.dest for action in add_megatron_arguments(ArgumentParser())._actions}
    if os.environ.get("EVERSTEP_REWRITE") == "1":
        table = {flag: releases - {release} for flag, releases in stored().items()}
        table |= {flag: {release, *table.get(flag, ())} for flag in found}
        lines = (" ".join([flag, *sorted(it)]) + "\n" for flag, it in sorted(table.items()) if it)
        STORED.write_text("".join(lines))
    latest = max(set().union(*stored().values()) - {"dev"})
    known = flags_of(release) or flags_of(latest)
    assert found == known, f"new: {sorted(found - known)}\nlost: {sorted(known - found)}"


@pytest.mark.parametrize("feature", LIMITS)
def test_a_limit_has_all_names_of_its_flag(feature):
    named = flags_in(LIMITS[feature])
    assert named - flags_of(NEWEST) - OTHER_NAMES.keys() == set()
    for other, newest in OTHER_NAMES.items():
        assert not newest or (other in named) == (newest in named), (other, newest)


@pytest.mark.parametrize("feature", LIMITS)
def test_some_megatron_has_each_flag_in_a_table(feature):
    module = vars(import_module(f"{features.__name__}.{feature}.limits"))
    tables = [it for name, it in module.items() if name.isupper() and name != "_SCALED"]
    listed = {flag for table in tables if isinstance(table, dict | tuple) for flag in table}
    assert listed and listed - stored().keys() - NOT_IN_THE_PARSER == set()


def test_an_export_reads_the_parsers_defaults_from_its_source():
    from megatron.training import arguments

    package = Path(arguments.__file__).parents[1]
    read = FlagDefaults({str(it): it.read_text() for it in package.rglob("*.py")})
    parser = arguments.add_megatron_arguments(ArgumentParser())
    defaults = {it.dest: it.default for it in parser._actions if it.default and it.dest != "help"}
    missed = [name for name in defaults if not read.is_default(name, defaults)]
    # Enums and the like take code to compute.
    assert len(missed) < len(defaults) / 20, missed
    assert not [name for name in defaults if read.is_default(name, {name: "given"})]
