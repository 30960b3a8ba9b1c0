"""Functions that decide what happens to a message stay small enough to review."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
DECISION_POINTS_MAX = 20
_BRANCHES = (ast.If, ast.IfExp, ast.match_case, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler)


def decision_points(function: ast.AST) -> int:
    """Return one plus a function's branches, loops, handlers and boolean operators."""
    count = 1
    for node in ast.walk(function):
        if isinstance(node, _BRANCHES):
            count += 1
        elif isinstance(node, ast.comprehension):
            count += 1 + len(node.ifs)
        elif isinstance(node, ast.BoolOp):
            count += len(node.values) - 1
    return count


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("return a", 1),
        ("if a: pass\nelif b: pass\nelse: pass", 3),
        ("return a and b and c if d else e or f", 5),
        ("while a:\n for b in c: pass", 3),
        ("return [a for a in b if c]", 3),
        ("try: pass\nexcept A: pass\nexcept B: pass", 3),
    ],
)
def test_each_type_of_decision_point_counts(body, expected):
    assert decision_points(ast.parse(body)) == expected


@pytest.mark.parametrize("package", ["delivery", "waiting"])
def test_no_function_has_too_many_decision_points(package):
    counts = {
        f"{path.relative_to(ROOT)}:{node.lineno} {node.name}": decision_points(node)
        for path in (ROOT / "crowd" / package).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    assert counts
    assert not {name: count for name, count in counts.items() if count > DECISION_POINTS_MAX}
