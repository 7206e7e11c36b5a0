"""Refactorings of Megatron, which are applied to its source and to the user's scripts alike."""

import ast
import re
from dataclasses import dataclass


@dataclass
class Change:
    name: str

    def apply(self, folder):
        """Edit the Python files in `folder`, and return whether any has changed."""
        has_changed = False
        for path in folder.rglob("*.py"):
            old = path.read_text()
            if self.name in old and (new := self.edited(old)) != old:
                path.write_text(new)
                has_changed = True
        return has_changed


class NewName(Change):
    def edited(self, source):
        return re.sub(rf"\b{self.name}\b", f"{self.name}_v2", source)


class FunctionChange(Change, ast.NodeTransformer):
    """Changes all functions and methods of one name, and their callers."""

    def edited(self, source):
        return ast.unparse(self.visit(ast.parse(source)))

    def visit_FunctionDef(self, node):
        self.generic_visit(node)
        if node.name == self.name:
            self.change_definition(node)
        return node

    def visit_Call(self, node):
        self.generic_visit(node)
        called = getattr(node.func, "attr", getattr(node.func, "id", ""))
        return self.changed_call(node) if called == self.name else node


class NewFirstParameter(FunctionChange):
    def change_definition(self, node):
        parameters = node.args.args
        is_method = any(each.arg in ("self", "cls") for each in parameters[:1])
        parameters.insert(int(is_method), ast.arg("new_context"))

    def changed_call(self, node):
        node.args.insert(0, ast.Constant(None))
        return node


@dataclass
class NewParameterName(FunctionChange):
    parameter: str

    def change_definition(self, node):
        for each in *node.args.args, *node.args.kwonlyargs:
            if each.arg == self.parameter:
                each.arg += "_v2"
                node.body[:0] = ast.parse(f"{self.parameter} = {each.arg}").body

    def changed_call(self, node):
        for each in node.keywords:
            if each.arg == self.parameter:
                each.arg += "_v2"
        return node


class SecondResult(FunctionChange):
    """The function returns a pair, of which its callers take the first part."""

    def change_definition(self, node):
        node.body.append(ast.Return(None))
        for each in _returns_of(node):
            each.value = ast.Tuple([each.value or ast.Constant(None), ast.Constant(None)])

    def changed_call(self, node):
        return ast.Subscript(node, ast.Constant(0))


def _returns_of(node):
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Return):
            yield child
        elif not isinstance(child, ast.FunctionDef | ast.ClassDef):
            yield from _returns_of(child)
