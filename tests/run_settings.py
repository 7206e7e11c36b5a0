"""Writes the config.yaml of a made-up run."""

from pathlib import Path

from everstep.elastic.run_files.ownership import signed


def write_settings(path: Path, text: str) -> None:
    """Sign the file as a job does, since everstep ignores a user's config.yaml."""
    path.write_bytes(signed(f"{text}\n".encode()))
