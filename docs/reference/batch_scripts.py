"""The page of batch scripts to copy, from the files that the tests submit to a real Slurm."""

from docs.reference.text import DOCS, blocks

SCRIPTS = {"The batch script": "job.sh", "A job array": "array.sh"}
INTRODUCTION = """
# Slurm batch scripts

`everstep slurm` [writes a batch script for you](slurm.md). These two are for those who would rather
keep their own, and are also in the package's folder `deploy/slurm`.
"""


def page() -> str:
    """Return the Markdown of slurm-reference.md."""
    folder = DOCS.parent / "deploy/slurm"
    sections = (
        f"## {title}\n\n```bash\n{(folder / name).read_text(encoding='utf-8')}```"
        for title, name in SCRIPTS.items()
    )
    return blocks(INTRODUCTION, *sections)
