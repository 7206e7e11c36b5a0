"""Renders the commands' text, charts and reports."""
