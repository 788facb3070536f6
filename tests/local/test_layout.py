"""The layout of a local cluster is created once and persisted, and conflicting options are refused."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import click
import pytest

from shardraft.local.layout import (
    LOOPBACK,
    Layout,
    LayoutOptions,
    PortReservations,
    ensure_layout,
    port_is_free,
    write_json,
)
from tests.ports import reserve_port, reserve_ports


@pytest.fixture(scope="module", autouse=True)
def port() -> Iterator[int]:
    """Make layouts choose among reserved ports, and return one of those that is followed by nine more free ports."""
    ports = reserve_ports(80)
    with pytest.MonkeyPatch.context() as patch:
        # Only every second port, because a layout that starts with consecutive ports counts as requested.
        patch.setattr("shardraft.local.layout.FREE_PORTS", ports[::2])
        yield ports.start


def test_the_default_layout_has_three_hosts_eight_shards_and_two_tiers_of_two_learners(tmp_path: Path) -> None:
    layout = ensure_layout(tmp_path, LayoutOptions())
    assert [node.host for node in layout.hosts] == [1, 2, 3]
    assert layout.shards == 8
    assert [(node.host, node.tier, node.parent) for node in layout.learners] == [
        (101, 1, 1),
        (102, 1, 2),
        (201, 2, 101),
        (202, 2, 102),
    ]


def test_the_next_start_finds_the_same_ports(tmp_path: Path) -> None:
    assert ensure_layout(tmp_path, LayoutOptions()) == ensure_layout(tmp_path, LayoutOptions())
    assert ensure_layout(tmp_path, LayoutOptions()) == ensure_layout(
        tmp_path, LayoutOptions(hosts=3, shards=8, learners=(2, 2))
    )


def test_a_layout_that_cannot_be_synced_is_an_error_and_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The layout must be durable, because a cluster's data is unusable without its token."""

    def fail(descriptor: int) -> None:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match="Input/output error"):
            ensure_layout(tmp_path, LayoutOptions())
    assert not (tmp_path / "cluster.json").exists()


def test_a_layout_with_a_port_in_use_is_not_persisted(tmp_path: Path, port: int) -> None:
    listener = socket.create_server((LOOPBACK, 0))
    with listener, pytest.raises(click.UsageError, match="another program listens there"):
        ensure_layout(tmp_path, LayoutOptions(port=listener.getsockname()[1]))
    assert ensure_layout(tmp_path, LayoutOptions(port=port)).hosts[0].endpoint.port == port


def test_no_two_processes_share_a_port(tmp_path: Path) -> None:
    layout = ensure_layout(tmp_path, LayoutOptions(hosts=5, learners=(9, 20)))
    ports = [node.endpoint.port for node in layout.nodes]
    assert len(set(ports)) == len(ports) == 34


def test_ports_are_consecutive_from_the_given_port(tmp_path: Path, port: int) -> None:
    layout = ensure_layout(tmp_path, LayoutOptions(port=port, learners=(1,)))
    assert [node.endpoint.port for node in layout.nodes] == [port, port + 1, port + 2, port + 3]


@pytest.fixture
def preferred(monkeypatch: pytest.MonkeyPatch) -> int:
    """Replace the preferred port with the first of ten free ones, because a real cluster may be running on it."""
    port = reserve_ports(10).start
    monkeypatch.setattr("shardraft.local.layout.PREFERRED_PORT", port)
    return port


def ports_of(layout: Layout) -> list[int]:
    return [node.endpoint.port for node in layout.nodes]


def test_a_cluster_uses_the_preferred_ports_only_while_all_are_free(tmp_path: Path, preferred: int) -> None:
    requested, expected = LayoutOptions(prefers_port=True), list(range(preferred, preferred + 7))
    made = ensure_layout(tmp_path / "a", requested)
    assert ports_of(made) == expected
    assert (
        ensure_layout(tmp_path / "a", requested) == made == ensure_layout(tmp_path / "a", LayoutOptions(port=preferred))
    )
    with socket.create_server((LOOPBACK, preferred + 6)):
        with pytest.raises(click.UsageError, match="another program listens there"):
            ensure_layout(tmp_path / "a", LayoutOptions(port=preferred))
        moved = ensure_layout(tmp_path / "a", requested)
        assert not {*ports_of(moved), *ports_of(ensure_layout(tmp_path / "b", requested))} & set(expected)
    assert ensure_layout(tmp_path / "a", requested) == moved
    assert ensure_layout(tmp_path / "a", LayoutOptions(prefers_port=True, moves_to_preferred=True)) == made
    assert ports_of(ensure_layout(tmp_path / "b", LayoutOptions(port=preferred))) == expected


def test_a_cluster_with_a_requested_port_does_not_move(tmp_path: Path, port: int, preferred: int) -> None:
    made = ensure_layout(tmp_path, LayoutOptions(port=port))
    assert ensure_layout(tmp_path, LayoutOptions(prefers_port=True, moves_to_preferred=True)) == made


def test_only_one_cluster_at_a_time_reserves_the_preferred_ports(tmp_path, preferred):
    def first_port(name, reservations):
        return ports_of(ensure_layout(tmp_path / name, LayoutOptions(prefers_port=True, reservations=reservations)))[0]

    with closing(PortReservations()) as first, closing(PortReservations()) as second:
        assert first_port("a", first) == preferred != first_port("b", second)
        assert port_is_free(preferred)
        first.close()
        assert first_port("c", None) == preferred


@pytest.mark.parametrize("exists", [False, True])
def test_clusters_that_start_together_choose_different_ports(tmp_path, monkeypatch, exists):
    ports = reserve_ports(14)
    monkeypatch.setattr("shardraft.local.layout.FREE_PORTS", ports)
    if exists:
        ensure_layout(tmp_path / "a", LayoutOptions())
    with closing(PortReservations()) as first, closing(PortReservations()) as second:
        one = ensure_layout(tmp_path / "a", LayoutOptions(reservations=first))
        other = ensure_layout(tmp_path / "b", LayoutOptions(reservations=second))
    assert sorted(ports_of(one) + ports_of(other)) == list(ports)


def test_a_learner_may_fall_back_on_the_others_of_its_parents_tier(tmp_path: Path, port: int) -> None:
    layout = ensure_layout(tmp_path, LayoutOptions(port=port))
    second_of_tier_2 = layout.learners[3]
    assert [parent.port for parent in layout.parents_of(second_of_tier_2)] == [port + 4, port + 3]
    assert [parent.port for parent in layout.parents_of(layout.learners[1])] == [port + 1, port, port + 2]


def test_each_cluster_has_its_own_token(tmp_path: Path) -> None:
    assert (
        ensure_layout(tmp_path / "a", LayoutOptions()).cluster_token
        != ensure_layout(tmp_path / "b", LayoutOptions()).cluster_token
    )


@pytest.mark.parametrize("wish", [LayoutOptions(hosts=5), LayoutOptions(shards=9), LayoutOptions(port=1)])
def test_hosts_shards_and_ports_are_fixed_when_a_cluster_is_made(
    tmp_path: Path, port: int, wish: LayoutOptions
) -> None:
    ensure_layout(tmp_path, LayoutOptions(port=port))
    with pytest.raises(click.UsageError, match="give another --data-dir"):
        ensure_layout(tmp_path, wish)


def test_learners_can_be_added_and_removed_and_keep_their_ports(tmp_path: Path) -> None:
    made = ensure_layout(tmp_path, LayoutOptions(learners=(1, 1)))
    more = ensure_layout(tmp_path, LayoutOptions(learners=(2, 2)))
    assert [node.host for node in more.learners] == [101, 102, 201, 202]
    assert {node.endpoint for node in made.learners} <= {node.endpoint for node in more.learners}
    assert ensure_layout(tmp_path, LayoutOptions(learners=())).learners == ()


def test_a_layout_of_a_newer_format_is_refused(tmp_path: Path) -> None:
    ensure_layout(tmp_path, LayoutOptions())
    path = tmp_path / "cluster.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": 2}))
    with pytest.raises(click.UsageError, match="newer shardraft"):
        ensure_layout(tmp_path, LayoutOptions())


@pytest.mark.parametrize("text", ["", "{", "[]", '{"format": 1}', '{"format": 1, "shards": "x"}'])
def test_a_damaged_layout_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "cluster.json").write_text(text)
    with pytest.raises(click.UsageError, match="is damaged"):
        ensure_layout(tmp_path, LayoutOptions())


def test_a_port_that_is_listened_on_is_not_free() -> None:
    port = reserve_port()
    with socket.create_server((LOOPBACK, port)):
        assert not port_is_free(port)
    assert port_is_free(port)


def test_writing_atomically_replaces_and_leaves_nothing_else(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "ready.json"
    write_json(path, "one")
    write_json(path, "two")
    assert path.read_text() == '"two"\n'
    assert list(path.parent.iterdir()) == [path]
