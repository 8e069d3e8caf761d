"""Finds the statements of a module that must run again in each attempt.

A statement is *inert* if it is known to give the same small result in every attempt: an import, a definition, a
constant, or a setting that later imports may read. Anything else counts as a computation, so an omission here only
costs time.
"""

from __future__ import annotations

import ast
import warnings
from pathlib import Path

_INERT_NODES = (
    ast.Import,
    ast.ImportFrom,
    ast.alias,
    ast.Expr,
    ast.Pass,
    ast.Assign,
    ast.AnnAssign,
    ast.If,
    ast.Try,
    ast.ExceptHandler,
    ast.ClassDef,
    ast.FunctionDef,
    ast.Lambda,
    ast.arguments,
    ast.arg,
    ast.keyword,
    ast.Constant,
    ast.Name,
    ast.Attribute,
    ast.Subscript,
    ast.Tuple,
    ast.List,
    ast.Dict,
    ast.Set,
    ast.expr_context,
    ast.Compare,
    ast.cmpop,
    ast.BoolOp,
    ast.boolop,
    ast.UnaryOp,
    ast.unaryop,
    ast.BinOp,
    ast.Add,
    ast.Div,
    ast.BitOr,
)
"""Loops, slices and multiplication are missing, because they can build large objects, which the parent would keep."""
_INERT_FUNCTIONS = frozenset(
    {
        "os.environ.setdefault",
        "os.environ.update",
        "sys.path.append",
        "sys.path.insert",
        "os.getcwd",
        "str",
        "os.path.abspath",
        "os.path.dirname",
        "os.path.join",
        "Path",
        "Path(__file__).resolve",
        "warnings.filterwarnings",
        "warnings.simplefilter",
        "logging.getLogger",
        "logging.get_logger",
        "dataclass",
        "dataclasses.dataclass",
        "field",
        "dataclasses.field",
        "TypeVar",
        "torch.no_grad",
        "property",
        "staticmethod",
        "classmethod",
        "abstractmethod",
        "contextmanager",
    }
)
_ARGUMENT_LISTS = ("argv", "orig_argv")
"""They end with `checkpoint.resumeArgs`, which change between attempts."""


def find_computing_lines(path: str) -> set[int]:
    """Return the lines of the statements that are not inert. Raises an error if the file cannot be read or parsed."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python has already printed them.
        pending: list[ast.AST] = [ast.parse(Path(path).read_bytes())]
    lines: set[int] = set()
    while pending:
        node = pending.pop()
        if isinstance(node, ast.stmt) and not _is_inert(node):
            first = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
            lines.update(range(first, (node.end_lineno or first) + 1))
        elif not isinstance(node, (ast.FunctionDef, ast.expr)):
            pending += ast.iter_child_nodes(node)
    return lines


def _is_inert(node: ast.AST) -> bool:
    """Return whether a node is inert, apart from the statements in its body."""
    if isinstance(node, ast.Call):
        return ast.unparse(node.func) in _INERT_FUNCTIONS and all(map(_is_inert, (*node.args, *node.keywords)))
    if not isinstance(node, _INERT_NODES) or getattr(node, "attr", getattr(node, "name", "")) in _ARGUMENT_LISTS:
        return False
    for decorator in getattr(node, "decorator_list", ()):
        if not isinstance(decorator, ast.Call) and ast.unparse(decorator) not in _INERT_FUNCTIONS:
            return False
    return all(isinstance(child, ast.stmt) or _is_inert(child) for child in ast.iter_child_nodes(node))
