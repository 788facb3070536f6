"""The token of a change has the position of its page, advanced to the change in its shard."""

from random import Random

from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.watches.cohorts import ChangeOrigin
from shardraft_router.core.watches.positions import UNWATCHED, decode_token, position_of


def test_each_token_of_a_page_decodes_to_its_position():
    random, ranges = Random(1), [KeyRange(bytes([start]), bytes([start + 2])) for start in range(2, 12, 2)]
    for _ in range(200):
        cluster_id = bytes(16) + random.choice([b"", b"founding"])
        known = [position_of([(each, random.randrange(4)) for each in ranges], other) for other in (UNWATCHED, 0)]
        shard = KeyRange(random.choice([b"", b"\3", b"\4"]), random.choice([b"\5", b"\10", b""]))
        origin = ChangeOrigin(cluster_id, KeyRange(), known, shard)
        for revision in random.sample(range(6), 6):
            expected = known[0].joined(known[1]).joined(position_of([(shard, revision)], 0))
            assert decode_token(origin.token_after(revision), cluster_id, KeyRange()) == expected
