"""An index of watched key ranges, which finds the subscriptions that a set of changed keys matches.

The index is an interval tree: a treap that is ordered by the start of each range, in which each node also has the
greatest end in its subtree. Adding a range, removing it, and looking up a key that matches nothing take logarithmic
time, however the ranges overlap.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

_NO_END: Final = b"\xff" * (1 << 16)
"""The end of a range without an upper bound. It sorts after every key, because no key is this long."""


class _Node:
    __slots__ = ("end", "end_max", "left", "owner", "priority", "right", "start")

    def __init__(self, start: bytes, end: bytes, owner: int, priority: int) -> None:
        self.start = start
        self.end = end
        self.end_max = end
        self.owner = owner
        self.priority = priority
        self.left: _Node | None = None
        self.right: _Node | None = None

    def precedes(self, start: bytes, owner: int) -> bool:
        return self.owner < owner if self.start == start else self.start < start

    def with_children(self, left: _Node | None, right: _Node | None) -> _Node:
        """Replace the children of this node, and return it."""
        end_max = self.end
        if left is not None and left.end_max > end_max:
            end_max = left.end_max
        if right is not None and right.end_max > end_max:
            end_max = right.end_max
        self.left, self.right, self.end_max = left, right, end_max
        return self


class RangeIndex:
    """The key ranges of many owners, each of which has a unique number. ``bounds`` are as in ``ChangesRequest``."""

    def __init__(self) -> None:
        self._root: _Node | None = None
        self._priority = 1

    @property
    def is_empty(self) -> bool:
        return self._root is None

    def add(self, owner: int, bounds: Sequence[bytes]) -> None:
        for start, end in _ranges(bounds):
            # A Lehmer generator. The tree stays balanced as long as priorities are unrelated to the order of keys.
            self._priority = self._priority * 48_271 % 0x7FFF_FFFF
            self._root = _insert(self._root, _Node(start, end, owner, self._priority))

    def remove(self, owner: int, bounds: Sequence[bytes]) -> None:
        for start, _ in _ranges(bounds):
            self._root = _remove(self._root, start, owner)

    def owners_of(self, keys: list[bytes]) -> list[int]:
        """Return the owner of each range that contains one of the ascending ``keys``."""
        owners: list[int] = []
        _find(self._root, keys, 0, owners)
        return owners


def _ranges(bounds: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
    """Return the ranges that are not empty. Their starts differ, so a start and an owner identify a node."""
    closed = [*bounds, _NO_END]
    return [(closed[n], closed[n + 1]) for n in range(0, len(bounds), 2) if closed[n] < closed[n + 1]]


def _find(node: _Node | None, keys: list[bytes], first: int, owners: list[int]) -> None:
    """Search a subtree. The keys before position ``first`` are below the starts of all its ranges."""
    while node is not None and first < len(keys) and keys[first] < node.end_max:
        _find(node.left, keys, first, owners)
        first = bisect_left(keys, node.start, first)
        if first < len(keys) and keys[first] < node.end:
            owners.append(node.owner)
        node = node.right


def _insert(node: _Node | None, new: _Node) -> _Node:
    if node is None:
        return new
    if node.precedes(new.start, new.owner):
        child = _insert(node.right, new)
        if child.priority > node.priority:
            return child.with_children(node.with_children(node.left, child.left), child.right)
        return node.with_children(node.left, child)
    child = _insert(node.left, new)
    if child.priority > node.priority:
        return child.with_children(child.left, node.with_children(child.right, node.right))
    return node.with_children(child, node.right)


def _remove(node: _Node | None, start: bytes, owner: int) -> _Node | None:
    assert node is not None, "only a range that was added can be removed"
    if node.owner == owner and node.start == start:
        return _join(node.left, node.right)
    if node.precedes(start, owner):
        return node.with_children(node.left, _remove(node.right, start, owner))
    return node.with_children(_remove(node.left, start, owner), node.right)


def _join(left: _Node | None, right: _Node | None) -> _Node | None:
    """Join two trees. All nodes of ``left`` precede those of ``right``."""
    if left is None:
        return right
    if right is None:
        return left
    if left.priority > right.priority:
        return left.with_children(left.left, _join(left.right, right))
    return right.with_children(_join(left, right.left), right.right)
