"""Judges a history. A check is a function of the history and the world, which yields one ``Judgment`` per case.

A check of *safety* holds on any machine, however slow. A check of *harm* asks whether a program was hurt needlessly,
and so depends on time.

- ``judgment``: the result type.
- ``calls``, ``keys``, ``streams``, ``bank``, ``locks``, ``fields``: the checks of safety.
- ``harm``: the checks of harm. ``conditions``: what the faults of a period leave a program entitled to.
"""

from tests.system.checks import bank, calls, fields, harm, keys, locks, streams


def _by_name(*checks):
    """A check that is only a name consists of the comparisons that ``Recorder.expect`` has made during the run."""
    return dict((check, None) if isinstance(check, str) else (check.__name__, check) for check in checks)


SAFETY = _by_name(
    calls.every_call_ends,
    calls.nothing_crashes,
    keys.keys_are_linearizable,
    keys.writes_apply_once,
    keys.causal_reads_see_own_writes,
    keys.additions_count_once,
    keys.keys_never_expire_early,
    keys.results_are_consistent,
    fields.readings_report_true_indexes,
    fields.readings_report_true_tiers,
    fields.contenders_match_their_claims,
    fields.contenders_name_their_clients,
    fields.errors_have_true_fields,
    fields.refusals_name_the_holder,
    fields.splits_match_the_shard_map,
    "resting_keys_survive",
    "scans_list_each_key_once",
    streams.watches_miss_nothing,
    streams.watches_report_true_ages,
    streams.copies_miss_nothing,
    bank.transactions_are_atomic,
    bank.transactions_are_serializable,
    bank.plain_reads_are_whole,
    bank.long_scans_are_whole,
    bank.mirrors_are_whole,
    bank.restores_are_whole,
    "bases_are_reproduced",
    locks.leases_never_overlap,
    locks.holders_write_in_turn,
    "registrations_have_their_value",
    "commands_have_their_effect",
    "the_cluster_recovers",
)
HARM = _by_name(
    harm.calls_meet_their_deadlines,
    harm.calls_succeed,
    harm.holders_keep_their_locks,
    harm.broken_locks_are_reported,
    harm.ended_blocks_leave_nothing,
    harm.lists_report_current_ttls,
    harm.streams_become_current,
    harm.streams_continue,
    harm.outages_are_short,
    harm.cut_links_are_bypassed,
    harm.cut_connections_close,
    harm.backups_succeed,
    harm.the_archive_has_no_gap,
    "shards_split_and_spread",
    "the_cluster_settles",
)
