"""Rewrites every generated page in docs/."""

from docs.reference.pages import PAGES, generate
from docs.reference.text import DOCS

for name in PAGES:
    (DOCS / name).write_text(generate(name), encoding="utf-8")
