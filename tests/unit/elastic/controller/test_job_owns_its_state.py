"""The controller's other modules call a job's methods, and assign nothing in it."""

import ast
from pathlib import Path

from everstep.elastic import controller


def test_no_module_assigns_into_a_job():
    assignments = [
        f"{path.name}:{node.lineno}"
        for path in Path(controller.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store)
        if ast.unparse(node).startswith(("job.", "self._job."))
    ]
    assert not assignments
