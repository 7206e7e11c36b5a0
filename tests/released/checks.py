"""Reads the files that a release has stored."""

import json


def steps_of(path):
    """The records of a file with one JSON object per step."""
    return [json.loads(line) for line in path.read_text().splitlines()]
