"""A host collects young garbage every second, and old garbage rarely."""

import gc

from shardraft.server.loop.collector import YOUNG_COLLECTIONS_MAX, Collector


def test_all_objects_are_visited_only_after_the_most_young_collections(monkeypatch) -> None:
    monkeypatch.setattr(gc, "set_threshold", lambda *_: None)
    generations, collector = [], Collector()
    monkeypatch.setattr(gc, "collect", generations.append)
    for _ in range(2 * (YOUNG_COLLECTIONS_MAX + 1)):
        collector.poll()
    assert generations == 2 * ([1] * YOUNG_COLLECTIONS_MAX + [2])
