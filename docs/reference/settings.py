"""The page of settings, from the same schema as `everstep config`."""

from itertools import groupby

from docs.reference.text import blocks, prose
from everstep.trainer.config.schema import Setting, with_entries

INTRODUCTION = """
# Settings

This page lists every setting of a [job file](job-files.md). A dotted name is a path in the YAML
file: `train.steps` is the key `steps` in the section `train`. On the command line,
`--set train.steps=200` overrides a setting. `everstep config` prints the same list, and
[Megatron-LM and torchtitan names](megatron-names.md) translates the names that differ.

Some settings have an alias, which you can write wherever the setting's name is accepted. A name
such as `train.stages[].path` is a key in each entry of a list.
"""


def page() -> str:
    """Return the Markdown of settings.md."""
    parts = [INTRODUCTION]
    for section, settings in groupby(sorted(with_entries(), key=_section), key=_section):
        parts += [f"## Section `{section}`" if section else "## Top level", *map(_entry, settings)]
    return blocks(*parts)


def _section(setting: Setting) -> str:
    return setting.name.partition(".")[0] if "." in setting.name else ""


def _entry(setting: Setting) -> str:
    default = {
        "required": "This setting is required.",
        "derived": "The default follows from other settings.",
    }.get(setting.default, f"Default: `{setting.default}`.")
    return blocks(
        f"### `{setting.name}`",
        f"Alias: `{setting.alias}`" if setting.alias else "",
        prose(setting.meaning),
        f"{default} Allowed: {prose(setting.allowed)}.",
    )
