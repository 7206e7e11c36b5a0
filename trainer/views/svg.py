"""Helpers that write SVG elements."""

from xml.sax.saxutils import escape


def rect(x: float, y: float, width: float, height: float, attributes: str) -> str:
    """Return a rectangle element. `attributes` is inserted without escaping."""
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" {attributes}/>'


def text(x: float, y: float, words: str, classes: str) -> str:
    """Return a text element whose baseline begins at (x, y)."""
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{classes}">{escape(words)}</text>'
