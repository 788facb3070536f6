"""The typed samples use every public call, so that ``make check`` checks the type of each."""

from __future__ import annotations

import ast
import inspect
from pathlib import Path

import pytest

import shardraft_router
from shardraft_router import blocking

CLIENTS = {"async_client.py": shardraft_router, "blocking_client.py": blocking}


def public_calls(client) -> set[str]:
    """Return the client's functions, and the members of the classes that have a blocking twin."""
    calls = set()
    for name in client.__all__:
        value = getattr(client, name)
        if inspect.isfunction(value):
            calls.add(name)
        elif getattr(blocking, name) is not getattr(shardraft_router, name):
            calls |= {f"{name}.{member}" for member in dir(value) if not member.startswith("_")}
    return calls


def used_calls(text: str) -> set[str]:
    """Return the names that ``text`` uses, and ``Class.member`` for the members that it uses on parameters."""
    tree = ast.parse(text)
    used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    for function in tree.body:
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            classes = {each.arg: ast.unparse(each.annotation).partition("[")[0] for each in function.args.args}
            members = [node for node in ast.walk(function) if isinstance(node, ast.Attribute)]
            used |= {f"{classes.get(ast.unparse(node.value))}.{node.attr}" for node in members}
    return used


@pytest.mark.parametrize("sample", CLIENTS)
def test_the_sample_has_every_public_call(sample: str) -> None:
    missing = public_calls(CLIENTS[sample]) - used_calls(Path(__file__).with_name(sample).read_text())
    assert sorted(missing) == [], f"add an assert_type for each to {sample}"


def test_a_call_on_another_class_does_not_count() -> None:
    missing = public_calls(blocking) - used_calls("def use(bucket: Bucket[str]): bucket.get('key')")
    assert "Bucket.get" not in missing
    assert {"Router.get", "Bucket.put", "open_router"} <= missing


def test_type_checkers_see_every_name_of_the_blocking_client() -> None:
    """At run time the package finds its names by itself, so a missing import would go unnoticed."""
    nodes = list(ast.walk(ast.parse(inspect.getsource(blocking))))
    declared = {node.asname for node in nodes if isinstance(node, ast.alias)}
    declared |= {ast.unparse(node.targets[0]) for node in nodes if isinstance(node, ast.Assign)}
    assert set(blocking.__all__) - declared == set()
