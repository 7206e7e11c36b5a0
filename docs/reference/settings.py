"""The page of settings, from the same schema as `everstep config`."""

from docs.reference.text import blocks, prose
from everstep.trainer.config.schema import Setting, with_entries
from everstep.trainer.config.scopes import Kind

INTRODUCTION = """
# Settings

Settings are grouped by the [training loop](own-loop/index.md) that uses them.
If you run a Megatron script,
you need only those for [Megatron's loop](#only-on-megatrons-loop) and for
[both loops](#on-both-loops), which `everstep config --loop megatron` also prints. Your script's
flags decide the rest.

Give a setting on the command line, as in `--set cluster.spare_devices=8`, or in a
[job file](own-loop/job-files.md), where that is the key `spare_devices` in the section `cluster`.
Some
settings have an alias, which is accepted wherever their name is. A name such as
`train.stages[].path` is a key in each entry of a list.
"""
PARTS = {
    Kind.MEGATRON: """
## Only on Megatron's loop

everstep's loop rejects these settings, except where noted.
""",
    Kind.BOTH: """
## On both loops

Some of these have another default on Megatron's loop. `everstep megatron` applies it, and its dry
run writes it into the job file.
""",
    Kind.FROM_FLAGS: """
## Taken from Megatron's flags

Set these only on everstep's loop. Megatron's loop takes them from the command line, and rejects a
value that contradicts it.
""",
    Kind.EVERSTEP: """
## Only on everstep's loop

Megatron's loop rejects these settings, except where noted. Unless you pass `--loop megatron`,
`--set` with one of them
[selects everstep's loop](own-loop/index.md#how-the-default-loop-is-chosen).
[Megatron-LM and torchtitan names](own-loop/megatron-names.md) translates the names that differ.
""",
    Kind.RECORDED: """
## Filled in by `everstep megatron`

These record what everstep found out about your script, so you do not need to set them. They appear
in job files for Megatron's loop, and everstep's loop rejects them.
""",
}


def page() -> str:
    """Return the Markdown of settings.md."""
    parts = [INTRODUCTION]
    for kind in Kind:
        settings = (setting for setting in with_entries() if setting.scope.kind is kind)
        parts += [PARTS[kind], *map(_entry, settings)]
    return blocks(*parts)


def _entry(setting: Setting) -> str:
    default = {
        "required": "This setting is required.",
        "derived": "The default follows from other settings.",
    }.get(setting.default, f"Default: `{setting.default}`.")
    if setting.megatron_default:
        default = (
            f"Default: `{setting.megatron_default}` on Megatron's loop, and `{setting.default}` on "
            "everstep's."
        )
    # The advice for a list covers its entries.
    advice = "" if "[]" in setting.name else prose(setting.scope.advice)
    return blocks(
        f"### `{setting.name}`",
        f"Alias: `{setting.alias}`" if setting.alias else "",
        prose(setting.meaning),
        f"{default} Allowed: {prose(setting.allowed)}. {advice}".rstrip(),
    )
