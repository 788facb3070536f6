"""The child's side of the read tree: all shards of a learner, and what its parents say of them.

The caller's contract::

    learner.add_shard(shard)                                # each LearnerShard that the host holds
    learner.connected(connection, now_us, endpoint, host)   # an attempt of ``LearnerReady.dials`` succeeded
    learner.unreachable(endpoint, now_us)                   # or failed
    learner.received(connection, message, now_us)           # what a parent says
    learner.disconnected(connection, now_us)
    learner.persisted(shard, index)                         # the log of that shard is durable up to there
    learner.snapshot_installed(shard)                           # a copy replaced state and log
    learner.snapshot_failed(shard, now_us)                      # one came, and could not be taken in
    learner.set_descendants(feed.descendants)               # what is below us, every turn
    learner.tick(now_us)                                    # every turn, and at next_deadline_us
    ready = learner.take_ready()                            # once per turn
    feed.set_hello(learner.hello)                           # what we tell our own children

What it takes from a shard's source: entries that follow its log without a gap. A duplicate is dropped, a
gap or anything else that no correct parent sends closes the link, and the next one resumes where
the log ends. Heartbeats move no cursor. A shard that diverged takes and serves nothing more.
``sources`` decides who feeds which shard, and ``parents`` keeps the links.
"""

from __future__ import annotations

from shardraft.config import Limits, TransportConfig
from shardraft.learner.messages import (
    AttachReply,
    ChildHello,
    DescendantAddress,
    FeedAck,
    FeedEntries,
    FeedHeartbeat,
    LearnerMessage,
    ParentHello,
    Referral,
    ReferralReason,
)
from shardraft.learner.parents import Parents, Uplink
from shardraft.learner.ready import (
    NOTHING_TO_SAY,
    WHOLE_LINK,
    FollowedShardStatus,
    Following,
    LearnerReady,
    LearnerShard,
)
from shardraft.learner.sources import Followed, Sources
from shardraft.raft.entry import Entry
from shardraft.shards.shard_map import ShardMap
from shardraft.types import FEATURE_LEVEL, NEVER_US, NO_HOST, HostId, Index, ShardId


class BadParent(Exception):
    """The parent sent what closes the link; the text says what."""


class Learner:
    """A learner below its parents, of which ``parents`` are given. ``level`` is the feature level of its program.

    ``hello`` is what this learner tells its own children: None until it first heard from a parent,
    and still the last known place while it has none (its children stay where they are).
    """

    def __init__(
        self,
        host: HostId,
        endpoint: str,
        limits: Limits,
        shard_map: ShardMap | None = None,
        parents: tuple[str, ...] = (),
        timing: TransportConfig | None = None,
        level: int = FEATURE_LEVEL,
    ) -> None:
        self.host = host
        self.endpoint = endpoint
        self.hello: ParentHello | None = None
        self.parent: HostId = NO_HOST
        """The parent that feeds most shards, or ``NO_HOST``."""
        introduction = ChildHello(host, endpoint, (), level, limits.silence_ms_max)
        self._parents = Parents(parents, introduction, timing or TransportConfig())
        self._sources = Sources(host, limits, self._parents, shard_map)
        self._links = self._parents.links
        self._shards = self._sources.shards
        self._level = level
        self._silence_us = limits.silence_ms_max * 1000
        self._shun_us = limits.parent_lacks_ms_max * 1000
        self._acks: dict[ShardId, Followed] = {}
        self._shard_map_heard: ShardMap | None = None

    # What the host holds and what became durable.

    def add_shard(self, replica: LearnerShard, from_us: int = 0) -> None:
        """Follow one more shard, from the end of its log on. No parent is asked before ``from_us``."""
        assert replica.shard not in self._shards, "a shard is followed once"
        self._shards[replica.shard] = Followed(replica, persisted_index=replica.last_index, waits_until_us=from_us)
        self._sources.due_us = 0

    def end_wait(self, shard: ShardId) -> None:
        self._shards[shard].waits_until_us = self._sources.due_us = 0

    def adopt_map(self, shard_map: ShardMap) -> None:
        """Use a map of a later epoch, and tell it to children. The caller stores it."""
        self._sources.shard_map, self._shard_map_heard = shard_map, None
        self._sources.due_us = 0

    def persisted(self, shard: ShardId, index: Index) -> None:
        """The log of ``shard`` is durable up to ``index``: its source may send as much again."""
        followed = self._shards[shard]
        followed.persisted_index = index
        if index > followed.acknowledged_index:
            self._acks[shard] = followed

    def snapshot_installed(self, shard: ShardId) -> None:
        """A received copy stands in place of state and log of ``shard``; whoever sent it goes on from there."""
        followed = self._shards[shard]
        followed.acknowledged_index = followed.persisted_index = followed.replica.last_index
        followed.stalled_since_us = None
        self._sources.due_us = 0

    def snapshot_failed(self, shard: ShardId, now_us: int) -> None:
        """A copy of ``shard`` could not be taken in. Its sender closes the link; the next is asked for another."""
        self._sources.snapshot_failed(self._shards[shard], now_us)

    def set_descendants(self, descendants: tuple[DescendantAddress, ...]) -> None:
        """Every learner below this one; told to the parents when it changed. Cheap when it is the same."""
        if descendants is not self._parents.introduction.descendants:
            self._parents.tell_descendants(descendants)

    # Proofs.

    def asked(self, shard: ShardId, number: int, now_us: int) -> None:
        """The host has an ask for a proof to send; ``LearnerReady.asks`` says where, now and later."""
        self._sources.asked(self._shards[shard], number, now_us)

    def proved(self, connection: int, shard: ShardId, number: int, index: Index, now_us: int) -> bool:
        """A proof arrived; whether it came from above."""
        link, followed = self._links.get(connection), self._shards.get(shard)
        if link is None or followed is None:
            return False
        link.heard_us = now_us
        self._sources.proved(followed, link, number, index, now_us)
        return True

    # Links.

    def connected(self, connection: int, now_us: int, endpoint: str = "", host: HostId = NO_HOST) -> None:
        """A link to ``endpoint`` is up, and ``host`` answered there."""
        self._parents.connected(connection, endpoint, host, now_us)
        self._sources.due_us = 0

    def unreachable(self, endpoint: str, now_us: int) -> None:
        """Nobody answered at ``endpoint``, or this learner was refused."""
        self._parents.failed(endpoint, now_us)
        self._sources.due_us = 0

    def disconnected(self, connection: int, now_us: int) -> None:
        """A connection is gone. Every shard keeps serving what it holds."""
        link = self._links.get(connection)
        if link is not None:
            self._forget(link, "the link to the parent closed", now_us)

    def received(self, connection: int, message: LearnerMessage, now_us: int) -> None:
        """One message from above; what a former link still delivers is ignored."""
        link = self._links.get(connection)
        if link is None:
            return
        link.heard_us = now_us
        try:
            if isinstance(message, FeedEntries):
                self._entries(link, message)
            elif isinstance(message, FeedHeartbeat):
                self._heartbeat(link, message)
            elif isinstance(message, AttachReply):
                if message.shard in self._shards:
                    self._sources.answered(self._shards[message.shard], link, message, now_us)
            elif isinstance(message, ParentHello):
                self._parent_hello(link, message)
            elif isinstance(message, Referral):
                self._referral(link, message, now_us)
            else:
                raise BadParent(f"a parent sends no {type(message).__name__}")
        except BadParent as bad:
            self._close(link, str(bad), now_us)

    def heard(self, connection: int, now_us: int) -> None:
        """Part of a long message arrived: its sender is not silent, and answers may be waiting behind it."""
        link = self._links.get(connection)
        if link is None:
            return
        link.heard_us = link.used_us = now_us
        for followed in self._shards.values():
            if followed.source is link and followed.trial is None:
                followed.unanswered_since_us = followed.stalled_since_us = None

    def tick(self, now_us: int) -> None:
        """Give up silent parents, and find a source for each shard that needs one."""
        for link in [link for link in self._links.values() if now_us - link.heard_us >= self._silence_us]:
            self._close(link, "the parent is silent", now_us)
        if now_us >= self._sources.due_us:
            self._sources.arrange(now_us)
            self._find_place()

    @property
    def next_deadline_us(self) -> int | None:
        """When ``tick`` is due; None while only an event can change anything."""
        due_us = 0 if self._sources.asks else self._sources.due_us
        for link in self._links.values():
            due_us = min(due_us, link.heard_us + self._silence_us)
        return None if due_us == NEVER_US else due_us

    def _close(self, link: Uplink, why: str, now_us: int) -> None:
        self._parents.closes.append(link.connection)
        self._forget(link, f"link closed: {why}", now_us)

    def _forget(self, link: Uplink, what: str, now_us: int) -> None:
        self._sources.log_event(WHOLE_LINK, link, what)
        self._parents.lost(link, now_us)
        self._sources.link_ended(link)
        self._find_place()

    # What leaves.

    def take_ready(self) -> LearnerReady:
        """Everything to say, once."""
        parents, sources = self._parents, self._sources
        if self._acks:
            self._acknowledge()
        if not (parents.closes or parents.dials or sources.log_events or sources.asks or self._shard_map_heard):
            return LearnerReady(parents.take_messages()) if parents.has_messages else NOTHING_TO_SAY
        ready = LearnerReady(
            parents.take_messages(),
            tuple(sources.asks),
            self._shard_map_heard,
            tuple(parents.dials),
            tuple(parents.closes),
            tuple(sources.log_events),
        )
        parents.closes, parents.dials, sources.log_events, sources.asks = [], [], [], []
        self._shard_map_heard = None
        return ready

    def _acknowledge(self) -> None:
        for shard, followed in self._acks.items():
            if followed.source is not None and followed.persisted_index > followed.acknowledged_index:
                followed.acknowledged_index = followed.persisted_index
                self._parents.post(followed.source, FeedAck(shard, followed.persisted_index))
        self._acks.clear()

    # What others ask.

    @property
    def shard_map(self) -> ShardMap | None:
        """None until it was ever heard."""
        return self._sources.shard_map

    @property
    def is_attached(self) -> bool:
        """A parent answered our hello, and the link is up."""
        return self.parent != NO_HOST

    def is_linked_by(self, connection: int) -> bool:
        """Whether this learner made that connection."""
        return connection in self._links

    @property
    def tier(self) -> int | None:
        """One more than the lowest parent's, as last heard; None before that."""
        return self.hello.tier if self.hello is not None else None

    @property
    def is_following(self) -> bool:
        """Every shard of the map is here and in step with its parent: nothing is asked, copied or diverged."""
        shard_map = self.shard_map
        current = [followed for followed in self._shards.values() if not self._sources.is_undone(followed)]
        if shard_map is None or len(current) < len(shard_map.shards):
            return False
        return all(followed.is_in_step for followed in current)

    @property
    def has_every_shard(self) -> bool:
        """Every shard of the map has data here, however old."""
        current = [followed for followed in self._shards.values() if not self._sources.is_undone(followed)]
        return bool(current) and all(followed.replica.last_index for followed in current)

    def has_diverged(self, shard: ShardId) -> bool:
        """The shard must not be served: its log is not the committed one."""
        return self._shards[shard].following is Following.DIVERGED

    def snapshot_source(self, connection: int, shard: ShardId) -> HostId:
        """The host that announced a copy of ``shard`` on that connection; ``NO_HOST``: chunks come unasked."""
        followed, link = self._shards.get(shard), self._links.get(connection)
        if followed is None or link is None or link is not followed.source:
            return NO_HOST
        return link.host if followed.following is Following.COPYING or followed.replica.installing else NO_HOST

    def shards(self) -> tuple[FollowedShardStatus, ...]:
        """How every shard stands, by shard."""
        return tuple(_status(self._shards[shard]) for shard in sorted(self._shards))

    # What parents say.

    def _parent_hello(self, link: Uplink, message: ParentHello) -> None:
        heard, known = message.shard_map, self.shard_map
        if heard is not None and known is not None and heard.cluster_id != known.cluster_id:
            raise BadParent("the parent belongs to another cluster")
        if self.host in message.path and not link.is_guest:
            raise BadParent(f"host {message.parent} is below this learner: a loop")
        if link.host not in (NO_HOST, message.parent):
            raise BadParent(f"host {link.host} calls itself host {message.parent}")
        link.hello, link.host, link.has_news = message, message.parent, True
        self._sources.due_us = 0

    def _find_place(self) -> None:
        """This learner is below all who feed it, and below their ancestors."""
        fed = {link.connection: 0 for link in self._links.values() if link.hello is not None and not link.is_guest}
        for followed in self._shards.values():
            if followed.parent is not None and followed.parent.connection in fed:
                fed[followed.parent.connection] += 1
        ranked = sorted([(-shards, connection) for connection, shards in fed.items()])
        links = [self._links[connection] for shards, connection in ranked if shards or not ranked[0][0]]
        former, self.parent = self.parent, links[0].host if links else NO_HOST
        if not links:
            return
        for link in links:
            self._hear_shard_map(link)
        hellos = [link.hello for link in links if link.hello is not None]
        tier = self._sources.tier = 1 + max([hello.tier for hello in hellos])
        path = dict.fromkeys([host for hello in hellos for host in hello.path])
        self._parents.ancestors = hellos[0].ancestors
        ancestors = (links[0].endpoint, *hellos[0].ancestors) if links[0].endpoint else ()
        told = ParentHello(self.host, tier, (*path, self.host), self.shard_map, self._level, ancestors)
        if told != self.hello:
            self.hello = told
        if self.parent != former:
            self._sources.log_event(WHOLE_LINK, links[0], f"attached at tier {tier}")

    def _hear_shard_map(self, link: Uplink) -> None:
        heard, known = link.hello.shard_map if link.hello is not None and link.has_news else None, self.shard_map
        link.has_news = False
        if heard is None:
            return
        # Hosts come and go within one epoch, and an older list of them than ours is corrected by the next parent.
        if known is None or heard.epoch > known.epoch or (heard.epoch == known.epoch and heard != known):
            self._sources.shard_map = self._shard_map_heard = heard
            self._sources.due_us = 0

    def _referral(self, link: Uplink, message: Referral, now_us: int) -> None:
        if message.reason is ReferralReason.FULL:
            self._parents.referred = message.endpoints
            self._close(link, "the parent has no capacity for another learner", now_us)
            self._parents.shun(link.endpoint, now_us + self._shun_us)
        elif message.reason is ReferralReason.LEADS:
            self._sources.relieve(link, now_us)
        elif message.shard in self._shards and message.endpoints:
            self._sources.referred(self._shards[message.shard], link, message.endpoints[0])

    def _entries(self, link: Uplink, message: FeedEntries) -> None:
        followed = self._shards.get(message.shard)
        if followed is None or link is not followed.source or followed.following is not Following.STREAMING:
            return  # They were on their way when the shard left, or attached anew.
        replica = followed.replica
        if replica.installing or not message.entries:
            return
        followed.parent_commit_index = max(followed.parent_commit_index, message.commit_index)
        followed.stalled_since_us = None
        entries = _fresh_entries(message, replica)
        if entries:
            replica.accept(entries, message.commit_index)
        else:
            # The former source sent them, so no write follows that would open the window of this one.
            followed.acknowledged_index = message.entries[0].index - 1
            self._acks[message.shard] = followed
        if followed.loan is not None:
            self._sources.due_us = 0

    def _heartbeat(self, link: Uplink, message: FeedHeartbeat) -> None:
        for shard, commit_index in message.commit_indexes:
            followed = self._shards.get(shard)
            if followed is None or link is not followed.source:
                continue
            followed.parent_commit_index = max(followed.parent_commit_index, commit_index)
            if followed.is_in_step and followed.persisted_index == followed.replica.last_index:
                # The parent waits for what was said already. Only who speaks finds out that it is not heard.
                self._parents.post(link, FeedAck(shard, followed.persisted_index))


def _status(followed: Followed) -> FollowedShardStatus:
    replica, parent = followed.replica, followed.parent
    following = followed.following if followed.loan is None else Following.COPYING
    host = NO_HOST if parent is None else parent.host
    return FollowedShardStatus(replica.shard, following, replica.last_index, followed.parent_commit_index, host)


def _fresh_entries(message: FeedEntries, replica: LearnerShard) -> tuple[Entry, ...]:
    """The entries of ``message`` that follow the log; raises ``BadParent`` when they do not fit it."""
    entries = message.entries
    last_index, term = replica.last_index, replica.last_term
    first_index = entries[0].index
    if first_index > last_index + 1:
        raise BadParent(f"a gap in shard {message.shard}: {first_index} after {last_index}")
    known = last_index + 1 - first_index
    for index, entry in enumerate(entries, first_index):
        if entry.index != index:
            raise BadParent(f"a gap in shard {message.shard}: {entry.index} in place of {index}")
        if (entry.term < term) if index > last_index else (index == last_index and entry.term != term):
            raise BadParent(f"shard {message.shard}: the entry at {index} has term {entry.term}, ours was {term}")
        if index > last_index:
            term = entry.term
    return entries[known:] if known else entries
