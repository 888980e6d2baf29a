"""A persistent B-tree of entries: a change copies one path from the root, and older versions stay valid.

Nodes split when they overflow and disappear when they are empty, but are never rebalanced
(Sen and Tarjan, "Deletion without rebalancing in multiway search trees", 2014).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import chain
from typing import Any

import msgspec

type Entry = tuple[bytes, int, int, bytes]
"""One CRDT entry: its path, writer id, update number and content. The first three identify the entry."""

type _Bound = tuple[Any, ...]
"""A search key: the leading fields of an entry. It sorts before every entry that starts with them."""

WIDTH = 64
"""The maximum number of entries in a leaf, and of children in an inner node."""


class InnerNode(msgspec.Struct, gc=False):
    """An inner node. `bounds[i]` separates `children[i]` from `children[i + 1]`."""

    bounds: tuple[_Bound, ...]
    children: tuple[Tree, ...]
    size: int

    def __len__(self) -> int:
        return self.size


Tree = tuple[Entry, ...] | InnerNode


def build(entries: tuple[Entry, ...]) -> Tree:
    """Return the tree of sorted `entries`."""
    if len(entries) <= WIDTH:
        return entries
    step = WIDTH
    while step * WIDTH < len(entries):
        step *= WIDTH
    children = tuple(build(entries[at : at + step]) for at in range(0, len(entries), step))
    return InnerNode(tuple(entry[:3] for entry in entries[step::step]), children, len(entries))


def between(tree: Tree, low: _Bound, high: _Bound) -> tuple[Entry, ...]:
    """Return the entries from `low` up to `high`, in order."""
    while not isinstance(tree, tuple):
        children = tree.children[bisect_right(tree.bounds, low) : bisect_left(tree.bounds, high) + 1]
        if len(children) != 1:
            return flatten(*[between(child, low, high) for child in children])
        tree = children[0]
    return tree[bisect_left(tree, low) : bisect_left(tree, high)]


def first(tree: Tree, low: _Bound) -> Entry | None:
    """Return the first entry from `low` on, if there is one."""
    if isinstance(tree, tuple):
        at = bisect_left(tree, low)
        return tree[at] if at < len(tree) else None
    for child in tree.children[bisect_right(tree.bounds, low) :]:
        found = first(child, low)
        if found:
            return found
    return None


def difference(old: Tree, new: Tree) -> tuple[Iterable[Entry], Iterable[Entry]]:
    """Return the entries that only `old` has, and those that only `new` has. It skips shared subtrees."""
    if isinstance(old, tuple) and isinstance(new, tuple):
        if new[: len(old)] == old:
            return (), new[len(old) :]
    elif isinstance(old, InnerNode) and isinstance(new, InnerNode):
        shared = set(map(id, old.children)).intersection(map(id, new.children))
        ours = [child for child in old.children if id(child) not in shared]
        theirs = [child for child in new.children if id(child) not in shared]
        if len(ours) == len(theirs) == 1:
            return difference(ours[0], theirs[0])
        old = flatten(*ours)
        new = flatten(*theirs)
    before = set(flatten(old))
    after = set(flatten(new))
    return before - after, after - before


def flatten(*trees: Tree) -> tuple[Entry, ...]:
    """Return all entries, in order."""
    return tuple(chain(*(each if isinstance(each, tuple) else flatten(*each.children) for each in trees)))


def insert(tree: Tree, entry: Entry) -> Tree:
    """Return `tree` with `entry`, which it must not hold yet."""
    if isinstance(tree, tuple) and not tree:
        return (entry,)
    tree = _insert(tree, entry)
    width = len(tree) if isinstance(tree, tuple) else len(tree.children)
    if width > WIDTH:
        return _split(tree)
    return tree


def _insert(tree: Tree, entry: Entry) -> Tree:
    if isinstance(tree, tuple):
        entries = list(tree)
        entries.insert(bisect_left(tree, entry), entry)
        return tuple(entries)
    bounds = tree.bounds
    children = list(tree.children)
    at = bisect_right(bounds, entry)
    child = children[at] = _insert(children[at], entry)
    width = len(child) if isinstance(child, tuple) else len(child.children)
    if width > WIDTH:
        halves = _split(child)
        children[at : at + 1] = halves.children
        bounds = bounds[:at] + halves.bounds + bounds[at:]
    return InnerNode(bounds, tuple(children), tree.size + 1)


def _split(tree: Tree) -> InnerNode:
    """Return a branch with the two halves of a node."""
    half = WIDTH // 2
    if isinstance(tree, tuple):
        return InnerNode((tree[half][:3],), (tree[:half], tree[half:]), len(tree))
    left = InnerNode(tree.bounds[: half - 1], tree.children[:half], sum(map(len, tree.children[:half])))
    right = InnerNode(tree.bounds[half:], tree.children[half:], tree.size - left.size)
    return InnerNode((tree.bounds[half - 1],), (left, right), tree.size)


def remove(tree: Tree, identity: tuple[bytes, int, int]) -> Tree:
    """Return `tree` without an entry; `tree` itself if it does not hold the entry."""
    if isinstance(tree, tuple):
        at = bisect_left(tree, identity)
        if at < len(tree) and tree[at][:3] == identity:
            return tree[:at] + tree[at + 1 :]
        return tree
    bounds = list(tree.bounds)
    children = list(tree.children)
    at = bisect_right(bounds, identity)
    children[at] = remove(children[at], identity)
    if children[at] is tree.children[at]:
        return tree
    if not children[at]:
        del children[at], bounds[max(at - 1, 0)]
    if not bounds:
        return children[0]
    return InnerNode(tuple(bounds), tuple(children), tree.size - 1)
