"""Each weakening omits or simplifies one rule. The model must find a fault for it, or the rule is untested."""

from enum import Enum, auto


class Weakening(Enum):
    # Writes.
    LOCK_POINT_OMITS_READ_SHARDS = auto()
    EACH_PART_USES_ITS_HOSTS_LEVEL = auto()

    # Reads.
    READ_IGNORES_HOLDS = auto()
    READ_IGNORES_LOCK_POINTS = auto()
    READ_IS_NOT_LOWERED = auto()
    READ_HIDES_PARTS_ABOVE_INDEX = auto()
    READ_IGNORES_UNSEEN_SPLITS = auto()
    TWO_ROUNDS_AT_MOST = auto()
    FORGOTTEN_PARTS_ARE_TRUSTED = auto()
    NEEDS_ARE_NOT_COMPARED_WITH_HOLDS = auto()
    LINEARIZABLE_READ_DOES_NOT_WAIT = auto()
    CUT_FALLS_BELOW_CAUSAL_TOKEN = auto()
    LATER_PAGE_IGNORES_HOLDS = auto()
    SPLIT_IS_NO_PART = auto()
    BATCHES_ARE_NOT_UNDONE = auto()

    # Releases.
    STREAM_IGNORES_HOLDS = auto()
    STREAM_IGNORES_BLOCKERS = auto()
    POLL_AWAITS_NOTHING = auto()
    PAGE_HAS_ONLY_PRESENT_HOLDS = auto()

    # The start of a stream.
    WATCH_STARTS_AT_PRESENT_REVISIONS = auto()
    LISTING_IS_NOT_EXACT = auto()
    START_OMITS_PARTS_ABOVE_INDEX = auto()

    # Tokens.
    TOKEN_OMITS_DELIVERED_PARTS = auto()
    TOKEN_PASSES_HELD_CHANGES = auto()
    TOKEN_OMITS_REST_OF_GROUP = auto()
    DELIVERED_PARTS_HAVE_NO_RANGE = auto()

    # Streams across splits.
    CHILD_IGNORES_ANCESTORS = auto()
    CHILD_HAS_OWN_NAME_BEFORE_ITS_FIRST_PAGE = auto()
    DIVIDED_BATCH_IS_NO_PART = auto()
    STREAM_IGNORES_UNSEEN_SPLITS = auto()

    # The limit on held changes.
    NO_LIMIT = auto()
    LIMIT_STOPS_ALL_PAGES = auto()
    LIMIT_FETCHES_NO_PARTS = auto()
