"""Finds what saves have left behind without completing a checkpoint."""

from everstep.elastic.checkpoint.folder import folders, join, read_manifest
from everstep.elastic.checkpoint.manifest import CheckpointId, DamagedCheckpoint, NewerFormat


def leftovers(location: str) -> tuple[CheckpointId, ...]:
    """Return the abandoned and unfinished checkpoint saves under a path or URL.

    Raises OSError if the location cannot be read.
    """
    found: list[CheckpointId] = []
    for checkpoint in folders(location):
        try:
            read_manifest(join(location, checkpoint.folder))
        except (FileNotFoundError, DamagedCheckpoint):
            found.append(checkpoint)
        except NewerFormat:
            pass
    return tuple(found)
