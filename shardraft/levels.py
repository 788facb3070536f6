"""The feature level of each feature, in ascending order (docs/protocol/members.md).

A level that has been released is closed. A change to entries, messages between hosts or stored formats takes the next.
"""

from typing import Final

EXPIRY_LEVEL: Final = 1
"""Expiring keys and the operation ``KEEP``, and so locks."""
HEALING_LEVEL: Final = 1
"""``Detach``, ``Referral``, proof requests and guest links in the read tree.

A guest link is only for a proof or a snapshot, and does not make the learner a child.
"""
KEEPALIVE_LEVEL: Final = 1
"""A host sends keepalives back on an inbound connection. A voter host of a lower level would close the connection."""
NAMESPACES_LEVEL: Final = 1
"""A store can keep a shard's keys in a key namespace other than the shard's id."""
PLANNER_LEVEL: Final = 1
"""Host reports, and the planner."""
STATE_CHUNKS_LEVEL: Final = 1
"""A snapshot has the state machine's own state in chunks, and not in its header."""

ADD_LEVEL: Final = 2
"""The operation ``ADD``."""
FOUNDING_LEVEL: Final = 2
"""An existing cluster commits its founding id."""
GROUPS_LEVEL: Final = 2
"""``Batch.groups``."""
RENEWALS_LEVEL: Final = 2
"""The store saves renewals as separate rows. Below this level, a flush rewrites their values."""
SPLITS_LEVEL: Final = 2
"""Splits."""
TRANSACTIONS_LEVEL: Final = 2
"""``Batch.cross_shard``, and snapshot reads."""

DELAY_SPLITS_LEVEL: Final = 3
"""The message ``DelaySplits``."""
INHERITED_SESSIONS_LEVEL: Final = 3
"""``SplitStep.marks_sessions``."""
PRESENT_LEVEL: Final = 3
"""The condition ``PRESENT``."""
ROUTES_LEVEL: Final = 3
"""The message ``RouteSignal``."""
SEPARATE_INDEXES_LEVEL: Final = 3
"""Separate expiry indexes are stored. Earlier versions would delete their rows as unowned."""
STORED_LIMITS_LEVEL: Final = 3
"""``limits.json`` is trusted. Below this level, a version that ignores the file may have run last."""

KEY_INDEX_LEVEL: Final = 4
"""A store has the key index. Earlier versions would not maintain it."""
RANGES_LEVEL: Final = 4
"""The operation ``CHECK_RANGE``, and snapshot reads of ranges."""

PARALLEL_PREPARE_LEVEL: Final = 5
"""The message ``TryPrepare``, and the vote ``BLOCKED``."""

PARALLEL_COMMIT_LEVEL: Final = 6
"""``Begin.is_staged``, the step ``Resolve`` and the vote ``REFUSED``. Every leader leaves ``NUMBER_GAP``."""

FEATURE_LEVEL: Final = 6
"""The highest feature level that this version supports; each hello announces it.

A level's features may be sent only to peers that support that level. Versions that predate feature levels have level 0.
"""
