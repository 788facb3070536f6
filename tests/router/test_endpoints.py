"""Parsing the endpoints that users give."""

from __future__ import annotations

import re
import socket

import pytest

from shardraft.errors import InvalidArgument, ShardraftError
from shardraft_router.blocking import open_router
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


def test_no_error_or_log_record_quotes_a_secret_in_the_path_of_a_url(caplog):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        urls = [f"http://127.0.0.1:{unused.getsockname()[1]}/store/{secret}" for secret in ("s3cr3t" * 2, "s3cr3t" * 3)]
        assert parse_endpoints(urls) == tuple(urls)
        with open_router(urls, timeout_seconds=0.3) as router:
            assert "s3cr3t" not in f"{router!r} {router.admin!r}"
            with pytest.raises(ShardraftError) as raised:
                router.get("a")
    assert len(set(re.findall(r"/store/\.\.\.\w{4}", str(raised.value)))) == 2
    assert "s3cr3t" not in str(raised.value) + caplog.text
