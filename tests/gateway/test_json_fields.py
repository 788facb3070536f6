"""A page of keys is ASCII, and has the same members as the commands' JSON."""

import json

from hypothesis import example, given
from hypothesis import strategies as st

from shardraft.gateway.json_fields import encode_page
from shardraft.reporting import text_field
from shardraft_router import ScanItem, ScanPage

DATA = st.binary(max_size=8) | st.text(max_size=8).map(str.encode)
ITEMS = st.builds(ScanItem, DATA, DATA, st.integers(0, 2**63 - 1), st.none() | st.floats(0.001, 1e10))


@given(st.lists(ITEMS, max_size=4), st.none() | st.just("cursor"), st.booleans())
@example([ScanItem(bytes(range(128)), b"", 1, 1.0), ScanItem("é😀".encode(), b"\xed\xa0\x80", 2, None)], None, False)
def test_a_page_is_ascii_and_has_only_the_members_that_apply(items, cursor, keys_only):
    body = encode_page(ScanPage(tuple(items), cursor, None), keys_only=keys_only)
    expected = [
        text_field("key", item.key)
        | ({} if keys_only else text_field("value", item.value))
        | {"revision": item.revision}
        | ({} if item.ttl_seconds is None else {"ttl_seconds": item.ttl_seconds})
        for item in items
    ]
    assert json.loads(body.decode("ascii")) == {"items": expected, "cursor": cursor}
    assert body.endswith(b"}\n")
