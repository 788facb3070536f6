"""Verifies a shard's key namespace against its digests, so that a snapshot never spreads missing or stale rows."""

from __future__ import annotations

import time
from collections.abc import Iterator

from shardraft.storage.environment import META, Transaction
from shardraft.storage.layout import DIGESTS_KEY, EXPIRY_INDEXES_KEY, SHARD_KEY, NamespaceDigests, decode_digests
from shardraft.storage.state.digests import check_namespace
from shardraft.storage.state.namespaces import KeyNamespace
from shardraft.storage.state.reading import EXPIRIES, KEYS, StateReader
from shardraft.storage.state.runs import CACHED_SECONDS


class NamespaceChecks:
    """Lets the snapshots of the shards in one namespace share a check. Used only on the thread that spools them."""

    def __init__(self, state: StateReader) -> None:
        self._state = state
        self._recent: dict[bytes, tuple[float, set[bytes]]] = {}
        """For each namespace prefix: when it was last verified, and the start keys of the shards that relied on that.

        Each shard may rely on a check only once, so its next snapshot verifies the namespace again.
        """

    def steps(self, transaction: Transaction, namespace: KeyNamespace, verified: set[bytes]) -> Iterator[bytes]:
        """Verify a namespace, and yield the database key of the main tree that is reached. Raises ``StorageError``.

        ``verified`` has the prefixes that were already verified in ``transaction``. They are not verified again, and
        neither is a namespace that another shard's snapshot has verified in the last ``CACHED_SECONDS``.
        """
        state, prefix, since = self._state, namespace.prefix, time.monotonic() - CACHED_SECONDS
        self._recent = {each: check for each, check in self._recent.items() if check[0] > since}
        with state.error_context("digests"):
            stored = decode_digests(transaction.get(DIGESTS_KEY, b"", db=state.database(META)))
            separate = map(SHARD_KEY.pack, state.expiry_indexes(transaction).covering(namespace))
            for index in (EXPIRY_INDEXES_KEY, *separate):
                if index != prefix:
                    yield from self._expiry_steps(transaction, index, stored.expiries)
            if prefix not in verified and (prefix not in self._recent or namespace.start in self._recent[prefix][1]):
                self._recent.pop(prefix, None)  # No snapshot may rely on it if this check fails.
                yield from self._expiry_steps(transaction, prefix, stored.expiries)
                yield from check_namespace(state.prefetcher.cursor(transaction, KEYS), KEYS, prefix, stored.keys)
                self._recent[prefix] = time.monotonic(), set()
                verified.add(prefix)
        if prefix in self._recent:
            self._recent[prefix][1].add(namespace.start)

    def _expiry_steps(self, transaction: Transaction, prefix: bytes, expected: NamespaceDigests) -> Iterator[bytes]:
        for _ in check_namespace(self._state.prefetcher.cursor(transaction, EXPIRIES), EXPIRIES, prefix, expected):
            yield b""
