"""Finds unnecessary locks, and global locks or actors that serialise unrelated calls."""

import ast
from collections import defaultdict
from collections.abc import Iterator

from coterie._core.locks.locks import Lockable
from coterie._core.maps import StrongMap
from coterie._core.node import App

from ..findings import DesignFinding
from ..program import Part, ReviewedProgram, Use, place_of
from ..source import Code, function_of


def is_lock(code: Code, node: ast.AST) -> bool:
    """Return whether a statement is a `with` of one of Coterie's locks."""
    if not isinstance(node, (ast.With, ast.AsyncWith)):
        return False
    values = (code.value_of(each) for item in node.items for each in ast.walk(item.context_expr))
    return any(isinstance(each, Lockable) or function_of(each) is App.lock for each in values)


def needless_locks(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each lock that guards a single, already atomic operation of a strong map.

    A map is exempt if some other locked block uses it among several calls.
    """
    held: defaultdict[tuple[Code, ast.AST], list[Use]] = defaultdict(list)
    for _, use in program.uses():
        for each in use.chain():
            for lock in (node for node in each.around if is_lock(each.code, node)):
                if each.call not in ast.walk(lock.items[0]):  # type: ignore[attr-defined]
                    held[each.code, lock].append(use)
    # What protects several steps in one place has to be taken by a single write in another.
    guarded = {id(use.handle) for uses in held.values() if len(uses) > 1 for use in uses}
    for (code, lock), (use, *others) in held.items():
        is_single = not others and isinstance(use.handle, StrongMap) and id(use.handle) not in guarded
        if is_single and not any(isinstance(each, (ast.For, ast.While)) for each in ast.walk(lock)):
            problem = f"a lock protects only {ast.unparse(use.function)}, which is atomic by itself"
            remedy = "remove the lock: it costs two commits, and makes callers wait for each other"
            yield DesignFinding("needless-lock", place_of(code, lock), problem, remedy)


def shared_bottlenecks(program: ReviewedProgram) -> Iterator[DesignFinding]:
    """Yield each lock or actor with a fixed name that several methods need, whatever their arguments."""
    users: defaultdict[str, dict[Part, Use]] = defaultdict(dict)
    for part, use in program.uses("method"):
        name = use.code.value_of(use.call.args[0]) if use.call.args else None
        if isinstance(name, str) and function_of(use.target) is App.lock:
            users[f"the lock {name!r}"].setdefault(part, use)
        elif isinstance(name, str) and use.method == "for_key":
            users[f"the actor {name!r}"].setdefault(part, use)
    for what, uses in users.items():
        if len(uses) > 1:
            places = tuple(use.place for use in uses.values())
            problem = f"all calls of {' and '.join(map(str, uses))} wait for {what}, and stop while it hangs"
            remedy = "name it after what the call works on, such as the customer or the article"
            yield DesignFinding("shared-bottleneck", places[0], problem, remedy, places)
