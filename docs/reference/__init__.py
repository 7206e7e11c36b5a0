"""Generates the manual's reference pages from the code: `python -m docs.reference`.

Each module has a function `page`, which returns Markdown. The pages are committed, so that they can
be read in the repository, and a test fails when one is stale.
"""
