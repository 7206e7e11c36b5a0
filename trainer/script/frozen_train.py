"""`everstep.train`, which only says how to migrate. Importing this module loads nothing else."""

from typing import NoReturn


def train(**_: object) -> NoReturn:
    """End a script that was written for the frozen loop, with the commands that migrate its run."""
    from everstep.trainer.config.earlier_releases import needs_migration

    raise SystemExit(needs_migration("The script calls everstep.train"))
