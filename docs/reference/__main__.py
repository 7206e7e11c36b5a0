"""Rewrites every generated page in docs/."""

from docs.reference.pages import PAGES, PARTS, generate
from docs.reference.text import DOCS

for name in PAGES | PARTS:
    (DOCS / name).write_text(generate(name), encoding="utf-8")
