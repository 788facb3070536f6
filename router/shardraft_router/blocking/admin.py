"""``Admin`` for blocking code. It is a module of its own so that other programs need not import ``shardraft.admin``."""

from __future__ import annotations

import shardraft_router as original
from shardraft_router.blocking.twins import _blocking, _Twin


class BlockingAdmin(_Twin[original.Admin]):
    """Administers a running cluster. See ``shardraft_router.Admin``."""

    view = _blocking(original.Admin.view)
    health = _blocking(original.Admin.health)
    transfer = _blocking(original.Admin.transfer)
    compact = _blocking(original.Admin.compact)
    change_members = _blocking(original.Admin.change_members)
    shard_of = _blocking(original.Admin.shard_of)
    addresses = _blocking(original.Admin.addresses)
    set_address = _blocking(original.Admin.set_address)
    hold_level = _blocking(original.Admin.hold_level)
    survey = _blocking(original.Admin.survey)
    drain = _blocking(original.Admin.drain)
    away = _blocking(original.Admin.away)
    add_host = _blocking(original.Admin.add_host)
    remove_host = _blocking(original.Admin.remove_host)
    replace_host = _blocking(original.Admin.replace_host)
    backup = _blocking(original.Admin.backup)
    recover = _blocking(original.Admin.recover)
    switch_planner = _blocking(original.Admin.switch_planner)
    split = _blocking(original.Admin.split)
    reshape = _blocking(original.Admin.reshape)
    # Aliases that keep the method names of version 0.2.0 working.
    snapshot = compact
    places = addresses
    place = set_address
