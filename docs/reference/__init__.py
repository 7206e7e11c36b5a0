"""Generates the manual's reference pages from the code: `python -m docs.reference`.

Each module returns Markdown, with links that are relative to docs/. The pages are committed, so
that they can be read in the repository, and a test fails when one is stale.
"""
