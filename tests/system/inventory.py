"""Each result type that the programs and the operator receive, with the check of each field.

``test_fields.py`` compares this with the product. ``replies`` has the fields of a cluster's view, status and health.
"""

_VALUES, _FIELDS, _ERRORS = "keys_are_linearizable", "results_are_consistent", "errors_have_true_fields"
_LISTS, _CHANGES, _CLAIMS = "scans_list_each_key_once", "watches_miss_nothing", "contenders_match_their_claims"
_INDEXES, _TIERS, _TOKENS = "readings_report_true_indexes", "readings_report_true_tiers", "causal_reads_see_own_writes"
_ASSERTED = "nothing_crashes"
"""The HTTP client asserts what needs no other event."""

PYTHON = {
    "Reading": {
        _VALUES: "value revision age_seconds",
        _FIELDS: "key ttl_ms ttl_seconds",
        _INDEXES: "applied_index",
        _TIERS: "served_by tier",
    },
    "Item": {_VALUES: "value revision age_seconds", _FIELDS: "key"},
    "ScanItem": {_VALUES: "key value revision", _FIELDS: "ttl_seconds"},
    "ScanPage BucketPage": {_VALUES: "age_seconds", _LISTS: "items cursor"},
    "Scan BucketScan": {_VALUES: "age_seconds"},
    "BucketReading": {_FIELDS: "value revision ttl_seconds raw"},
    "BucketItem": {_FIELDS: "key value revision ttl_seconds raw"},
    "Watch BucketWatch": {_CHANGES: "token", "watches_report_true_ages": "age_seconds"},
    "Change": {_CHANGES: "key revision token", "writes_apply_once": "value"},
    "BucketChange": {_CHANGES: "token", _FIELDS: "key value revision deleted raw"},
    "Replica BucketReplica": {"copies_miss_nothing": "age_seconds", _FIELDS: "version size_bytes"},
    "Lease": {"leases_never_overlap": "fencing seconds_left", _CLAIMS: "key"},
    "Contender": {_CLAIMS: "name fencing key", "contenders_name_their_clients": "client_name"},
    "Registration": {"holders_keep_their_locks": "is_registered"},
    "ShardSplit": {"splits_match_the_shard_map": "shard new_shard epoch slot key"},
    "Reshaping": {"commands_have_their_effect": "on silent_learners"},
    "HostUnreachable": {_FIELDS: "endpoint error"},
    # An error also has the checks of its base classes.
    "ShardraftError": {"writes_apply_once": "applied", _ERRORS: "shard"},
    "DeadlineExceeded Unavailable Unreachable NotWhole LeaseLost SessionExpired": {},
    "Conflict": {_VALUES: "found_revision", _FIELDS: "key"},
    "LockHeld": {"refusals_name_the_holder": "found_revision"},
    "Overloaded": {_ERRORS: "retry_after_ms"},
    "TooStale": {_ERRORS: "age_seconds"},
    "NotYet": {_ERRORS: "applied_index"},
    "Compacted": {_ERRORS: "first_index"},
    "PartialWrite": {"writes_apply_once": "applied_revisions not_applied", _ERRORS: "unknown"},
}

HTTP = {
    "Value": {
        _VALUES: "Shardraft-Revision Shardraft-Age",
        _FIELDS: "ETag",
        _INDEXES: "Shardraft-Index",
        _TIERS: "Shardraft-Tier",
    },
    "Written": {_VALUES: "revision", _ASSERTED: "ETag Shardraft-Revision", _TOKENS: "Shardraft-Token"},
    "Deleted": {_VALUES: "revision", _ASSERTED: "deleted", _TOKENS: "Shardraft-Token"},
    "Revisions": {_VALUES: "revisions", _TOKENS: "Shardraft-Token"},
    "Total": {"additions_count_once": "value", _FIELDS: "Shardraft-Token"},
    "Kept": {_ASSERTED: "ttl_seconds"},
    "Page": {_LISTS: "items cursor", _VALUES: "Shardraft-Age"},
    "Item": {_VALUES: "key value revision", _FIELDS: "ttl_seconds"},
    "Children": {_LISTS: "items cursor"},
    "Child": {_LISTS: "key"},
    "Count": {_LISTS: "count"},
    "Events": {},  # Each has an Item, a Problem, or the age of the watch.
    "Lease": {"leases_never_overlap": "fencing", _ASSERTED: "ttl_seconds"},
    "Holder": {_CLAIMS: "holder fencing waiting"},
    "Problem503": {
        _ASSERTED: "title status code Retry-After",
        "writes_apply_once": "applied",
        _VALUES: "found_revision",
        _FIELDS: "key",
        _ERRORS: "age_seconds",
    },
}
"""By their names in the OpenAPI document. The problems of other statuses only lack ``Retry-After``."""

UNCHECKED = {
    "ShardraftError.code ShardraftError.exit_code": "They are constants of the class, and no part of a reply.",
    "Problem503.detail NotWhole.cause ShardSplit.boundary_in_words": "They are text for people.",
    "ShardSplit.already_done": "It depends on whether the planner has finished the same split, which no event records.",
    "StatusReply.request_id": "The router chooses it, and does not tell the caller.",
    "Item.key_base64 Item.value_base64 Child.key_base64 Holder.holder_base64 Problem503.key_base64": (
        "They replace a field that is not UTF-8, and the programs write only text."
    ),
}
