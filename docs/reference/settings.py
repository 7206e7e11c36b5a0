"""The pages of settings, from the same schema as `everstep config`."""

from docs.reference.text import blocks, general, note, prose, table
from everstep.trainer.config.frozen_notes import FROZEN
from everstep.trainer.config.schema import FOR_USERS, RECORDED, Setting, with_entries
from everstep.trainer.config.scopes import Kind

INTRODUCTION = """
# Settings

Your script's flags define the training, and these settings how everstep protects it. Give them
[with `--set` or in a job file](configuration.md). An alias is accepted wherever the name is.
"""
FILLED_IN = f"""
## {RECORDED}

These record what everstep found out about your script. You meet them in the job file of a dry run,
and do not need to set them.
"""
FROZEN_INTRODUCTION = """
# Settings of the frozen loop

[This loop](own-loop/index.md) has most of the [general settings](settings.md), and many of its own.
`everstep config --loop everstep` prints them all.

## General settings that differ
"""
FROZEN_ONLY = """
## Its own settings

Megatron's loop rejects these, or takes them from its flags, except where noted. Unless you pass
`--loop megatron`, `--set` with one of them
[selects the frozen loop](own-loop/index.md#how-the-default-loop-is-chosen). A name such as
`train.stages[].path` is a key in each entry of a list.
"""


def page() -> str:
    """Return the Markdown of settings.md."""
    parts = [INTRODUCTION]
    for title, opening in (FOR_USERS, f"## {FOR_USERS}"), (RECORDED, FILLED_IN):
        parts.append(opening)
        for each in with_entries():
            if each.part == title:
                default = each.megatron_default or each.default
                parts.append(_entry(each, general(each.meaning), default))
    return blocks(*parts)


def frozen_page() -> str:
    """Return the Markdown of own-loop/settings.md."""
    differences, rejected, own = [], [], []
    for each in with_entries():
        if each.part == FROZEN:
            # The advice for a list covers its entries.
            has_advice = "[]" not in each.name and each.scope.kind is not Kind.MEGATRON
            advice = prose(each.scope.advice) if has_advice else ""
            own.append(f"{_entry(each, prose(each.meaning), each.default)} {advice}".rstrip())
        elif each.scope.rejected_by:
            if not each.name.startswith("megatron."):
                rejected.append(f"`{each.name}`")
        else:
            default = f"`{each.default}`" if each.megatron_default else ""
            difference = "It is ignored." if each.scope.is_ignored else note(each.meaning)
            if default or difference:
                differences.append((f"`{each.name}`", default, difference))
    return blocks(
        FROZEN_INTRODUCTION,
        f"It rejects {', '.join(rejected)} and the section `megatron`.",
        table(["Setting", "Other default", "Other meaning"], differences),
        FROZEN_ONLY,
        *own,
    )


def _entry(setting: Setting, meaning: str, default: str) -> str:
    default = {
        "required": "This setting is required.",
        "derived": "The default follows from other settings.",
    }.get(default, f"Default: `{default}`.")
    return blocks(
        f"### `{setting.name}`",
        f"Alias: `{setting.alias}`" if setting.alias else "",
        meaning,
        f"{default} Allowed: {prose(setting.allowed)}.",
    )
