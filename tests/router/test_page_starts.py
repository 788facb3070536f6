"""The order in which a lane sends the pages that wait for room."""

from shardraft.requests import Consistency
from shardraft_router.core.calls import PageCall
from shardraft_router.core.scans.page_starts import EXPIRING_US, postpone_expiring

NOW_US = 5_000_000


def page(left_us, continues=False):
    call = PageCall(b"", b"", 1, False, Consistency.LINEARIZABLE, NOW_US + left_us)
    call.continues = continues
    return call


def sending_order(*pages, waited_us=1_000_000):
    queue = list(pages)
    postpone_expiring(queue, NOW_US - waited_us)
    postpone_expiring(queue, NOW_US)
    return [pages.index(call) for call in queue]


def test_expiring_first_pages_go_last():
    assert sending_order(page(1), page(EXPIRING_US - 1), page(EXPIRING_US), page(2 * EXPIRING_US)) == [2, 3, 0, 1]


def test_a_later_page_keeps_its_place_although_it_is_expiring():
    assert sending_order(page(1, continues=True), page(EXPIRING_US)) == [0, 1]


def test_a_page_with_a_short_timeout_keeps_its_place_for_most_of_it():
    assert sending_order(page(20_000), page(EXPIRING_US), waited_us=30_000) == [0, 1]
    assert sending_order(page(5_000), page(EXPIRING_US), waited_us=45_000) == [1, 0]


def test_the_order_stays_if_all_pages_are_expiring():
    assert sending_order(page(1), page(2)) == [0, 1]
