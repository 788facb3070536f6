"""A configuration file overrides only the settings that it names, and errors in it get a clear message."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest

from shardraft.config import HostConfig, Limits, RaftConfig
from shardraft.errors import InvalidArgument
from shardraft.server.startup.config_file import read_config


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "limits.toml"


def test_omitted_settings_keep_their_defaults(path: Path) -> None:
    path.write_text("[limits]\nlog_bytes_max = 1_000_000\n\n[raft]\nelection_timeout_ms = 2000\n")
    assert read_config(path) == HostConfig(
        limits=Limits(log_bytes_max=1_000_000), raft=RaftConfig(election_timeout_ms=2000)
    )


def test_an_empty_file_changes_nothing(path: Path) -> None:
    path.write_text("")
    assert read_config(path) == HostConfig()


def test_every_setting_can_be_set_in_the_file(path: Path) -> None:
    parts = attrs.asdict(HostConfig())
    path.write_text("\n".join(f"[{part}]\n" + "\n".join(map(" = ".join, _told(parts[part]))) for part in parts))
    assert read_config(path) == HostConfig()


def _told(values: dict[str, int]) -> list[tuple[str, str]]:
    return [(name, str(value)) for name, value in values.items()]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("[limits]\nlog_byte_max = 1", "no such name in [limits]: log_byte_max; did you mean log_bytes_max?"),
        ("[limitz]", "no such table: limitz; did you mean limits?"),
        ("colour = 1", "no such table: colour"),
        ("limits = 1", "limits is a table: write [limits] above its values"),
        ("[limits]\nkey_bytes_max = 0", "key_bytes_max must be above 0, not 0"),
        ("[limits]\nkey_bytes_max = 1.5", "key_bytes_max in [limits] is a whole number, not 1.5"),
        ("[limits]\nkey_bytes_max = true", "key_bytes_max in [limits] is a whole number, not True"),
        ("[raft]\nheartbeat_ms = 400", "election_timeout_ms must be at least three times heartbeat_ms"),
        ("[limits]\nsession_timeout_ms = 5000", "session_timeout_ms must be at least 60001: clients may send a write"),
        ("[limits]\noutbox_bytes_max = 5000", "outbox_bytes_max must be at least 33554433: links to"),
        ("value_bytes_max = 1", "value_bytes_max belongs in [limits]"),
        ("[limits]\nheartbeat_ms = 1", "heartbeat_ms belongs in [raft]"),
        ("max_value_size = 1", "no such name: max_value_size; did you mean value_bytes_max in [limits]?"),
        ("[limits]\nvalue_bytes_max = 20_000_000", "value_bytes_max must be at most 9227468"),
        ("[[", "Invalid"),
    ],
)
def test_an_invalid_file_is_rejected_with_an_explanation(path: Path, text: str, said: str) -> None:
    path.write_text(text)
    with pytest.raises(InvalidArgument) as told:
        read_config(path)
    assert str(told.value).startswith(f"{path}: {said}")


def test_a_file_with_an_invalid_encoding_is_rejected(path: Path) -> None:
    path.write_bytes(b"\xff\xfe")
    with pytest.raises(InvalidArgument, match="UTF-8"):
        read_config(path)


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ('value_bytes_max = "4 MiB"', "bytes: write value_bytes_max = 4_194_304"),
        ('value_bytes_max = "8.8 MiB"', "bytes: write value_bytes_max = 9_227_468"),  # The ceiling.
        ('value_bytes_max = "4.1 MB"', "bytes: write value_bytes_max = 4_100_000"),
        ("value_bytes_max = 4MB  # photos", "bytes: write value_bytes_max = 4_000_000"),
        ("value_mb_max = 4", "bytes: write value_bytes_max = 4_000_000"),
        ("value_bytes_max = 4s", "bytes"),
        ("session_timeout_ms = 5m", "milliseconds: write session_timeout_ms = 300_000"),
        ("election_timeout_seconds = 1.5", "milliseconds: write election_timeout_ms = 1_500 in [raft]"),
    ],
)
def test_the_error_for_a_wrong_unit_suggests_the_converted_value(path: Path, line: str, hint: str) -> None:
    path.write_text(f"[limits]\n{line}")
    with pytest.raises(InvalidArgument) as told:
        read_config(path)
    assert str(told.value).endswith(f"the unit is {hint}")


@pytest.mark.parametrize(("encoding", "line"), [("utf-16", 1), ("utf-16-le", 1), ("cp1252", 2)])
def test_another_encoding_is_refused_until_the_file_is_saved_as_utf_8(path: Path, encoding: str, line: int) -> None:
    text = "[limits]\r\n# größer\r\nlog_bytes_max = 1_000_000\r\n"
    path.write_bytes(text.encode(encoding))
    with pytest.raises(InvalidArgument, match=f"{path.name}: line {line} is not UTF-8 text: save the file as UTF-8"):
        read_config(path)
    path.write_bytes(text.encode("utf-8-sig"))  # As Windows PowerShell's Set-Content -Encoding utf8 does.
    assert read_config(path) == HostConfig(limits=Limits(log_bytes_max=1_000_000))


@pytest.mark.parametrize("line", ["heartbeat_ms =\xa0100", "\xa0heartbeat_ms = 100", "heartbeat_ms = 1\xa0000"])
def test_a_character_that_looks_like_ascii_is_named(path: Path, line: str) -> None:
    path.write_bytes(f"[raft]  # größer\n{line}\n".encode())
    with pytest.raises(InvalidArgument, match=r"line 2, column \d+: the character U\+00A0 NO-BREAK SPACE"):
        read_config(path)
