"""MkDocs hooks that add the pages outside docs/ to the site, and adapt links to the site.

Pages are written with links that work in the repository. A link to a file that is not in the site
points to the repository at EVERSTEP_HOME, as in setup.py, or becomes plain text without it.
"""

import logging
import os
import re
from pathlib import Path
from typing import Any, Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).resolve().parents[1]
OUTSIDE: Final = {
    "index.md": ROOT / "README.md",
    "changelog.md": ROOT / "CHANGELOG.md",
    "contributing.md": ROOT / "CONTRIBUTING.md",
    "examples.md": ROOT / "examples/README.md",
    **{f"example-{path.parent.name}.md": path for path in ROOT.glob("examples/*/README.md")},
}
"""The source file of each page that is not in docs/, by the page's name in the site."""
CODE_OR_LINK: Final = re.compile(
    r"```.*?```|`[^`]*`|(?P<label>!?\[(?P<text>[^\]]*)\])\((?P<target>[^)\s]+)\)", re.DOTALL
)
LOW_BOOST: Final = 0.2
"""The search weight of generated pages and those outside docs/."""

log = logging.getLogger("mkdocs.hooks")


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the pages outside docs/, such as the README, to the site."""
    for name, path in OUTSIDE.items():
        files.append(File.generated(config, name, abs_src_path=str(path)))


def on_page_markdown(markdown: str, page: Page, files: Files, **_: Any) -> str:
    """Rewrite the links of a page. A link to a missing file is a warning, which fails --strict."""
    source = Path(str(page.file.abs_src_path))
    in_site = {
        Path(str(file.abs_src_path)).resolve(): file.src_uri
        for file in files
        if file.inclusion is not InclusionLevel.EXCLUDED
    }
    home = os.environ.get("EVERSTEP_HOME", "").rstrip("/")

    def rewrite(found: re.Match[str]) -> str:
        if not found["target"] or re.match(r"#|\w+:", found["target"]):
            return found[0]
        relative, mark, anchor = found["target"].partition("#")
        path = (source.parent / relative).resolve()
        if name := in_site.get(path) or in_site.get(path / "README.md"):
            target = os.path.relpath(name, Path(page.file.src_uri).parent)
            return f"{found['label']}({target}{mark}{anchor})"
        if not path.exists():
            log.warning("%s links to %s, which does not exist.", source, relative)
        address = f"{home}/blob/main/{os.path.relpath(path, ROOT)}"
        return f"{found['label']}({address}{mark}{anchor})" if home else found["text"]

    if markdown.startswith("<!-- Generated") or source in OUTSIDE.values():
        page.meta["search"] = {"boost": LOW_BOOST}
    return CODE_OR_LINK.sub(rewrite, markdown).replace('<img src="docs/', '<img src="')
