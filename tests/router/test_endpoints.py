"""Parsing the endpoints that users give."""

from __future__ import annotations

import pytest

from shardraft.errors import InvalidArgument
from shardraft_router.endpoints import default_data_dir, parse_endpoints


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("h1:7001", ("h1:7001",)),
        ("shardraft://h1:7001,h2:7002", ("h1:7001", "h2:7002")),
        ("shardraft://h1:7001/", ("h1:7001",)),
        (" h1:7001 , h2:7002 ,", ("h1:7001", "h2:7002")),
        (["h1:7001", "h2:7002"], ("h1:7001", "h2:7002")),
        (("shardraft://h1:7001", "h2:7002,h3:7003"), ("h1:7001", "h2:7002", "h3:7003")),
        (["h1:7001", "h1:7001"], ("h1:7001",)),
        ("[::1]:7001", ("[::1]:7001",)),
        ("::1:7001", ("[::1]:7001",)),
        ("127.0.0.1:1,127.0.0.1:65535", ("127.0.0.1:1", "127.0.0.1:65535")),
    ],
)
def test_endpoints_may_be_a_url_a_comma_separated_string_or_a_sequence(
    given: str | list[str], meant: tuple[str, ...]
) -> None:
    assert parse_endpoints(given) == meant


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ("", "no endpoint"),
        ([], "no endpoint"),
        ("shardraft://", "no endpoint"),
        ("h1", "HOST:PORT"),
        (":7001", "HOST:PORT"),
        ("h1:", "names no port"),
        ("h1:0", "names no port"),
        ("h1:65536", "names no port"),
        ("h1:seven", "names no port"),
        ("h1:-1", "names no port"),
        ("h1:\u0661", "names no port"),
        ("::1", "HOST:PORT"),
        ("redis://h1:7001", "HOST:PORT"),
        ("user@h1:7001", "HOST:PORT"),
    ],
)
def test_a_malformed_endpoint_is_rejected_with_the_reason(given: str | list[str], text: str) -> None:
    with pytest.raises(InvalidArgument, match=text):
        parse_endpoints(given)


def test_an_endpoint_must_be_text() -> None:
    with pytest.raises(TypeError, match="not bytes"):
        parse_endpoints([b"h1:7001"])  # type: ignore[list-item]


@pytest.mark.parametrize(
    ("rest", "named"), [("/secret", "a path"), ("?x=secret", "a query"), ("/?x=secret", "a query")]
)
def test_a_path_or_query_after_an_address_is_named(rest: str, named: str) -> None:
    with pytest.raises(InvalidArgument, match=f"'h1:7400' is followed by {named}") as raised:
        parse_endpoints(f"shardraft://h1:7400{rest}")
    assert "secret" not in str(raised.value)


def test_a_tilde_in_xdg_data_home_is_expanded_unless_the_directory_exists_as_written(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_DATA_HOME", "~/data")
    assert default_data_dir() == tmp_path / "data/shardraft/dev"
    earlier = tmp_path / "~/data/shardraft/dev"
    earlier.mkdir(parents=True)
    assert default_data_dir().samefile(earlier)
