"""Prints the language reference that comes with Python, as one line of JSON for each topic."""

import json
from pydoc_data.topics import topics

for text in topics.values():
    print(json.dumps({"text": text}))
