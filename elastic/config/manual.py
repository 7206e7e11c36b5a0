"""Where the installed package has the manual, so that a message can name a page by its path.

Text that is also published, such as a command's help, names a page in docs/ and ends with `WHERE`.
"""

from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).parents[2]
MANUAL: Final = PACKAGE / "docs"
WHERE: Final = f"The manual (docs/) and the alert rules and dashboards (deploy/) are in {PACKAGE}"
