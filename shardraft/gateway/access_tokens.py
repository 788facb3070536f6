"""Access tokens, and the format of the file that lists them (docs/http/access-tokens.md)."""

from __future__ import annotations

import hashlib
import json
import os
import re
import secrets
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import attrs

from shardraft.access.grants import Grant, Grantee, check_grant_count
from shardraft.errors import InvalidArgument
from shardraft.reporting import counted
from shardraft.tls.chain import WARNING_SECONDS, date_of

FORMAT: Final = 1
FILE_BYTES_MAX: Final = 1 << 20
"""The size limit of a token file, which each gateway process reads once a second."""
NAME_CHARS_MAX: Final = 64
NAMED_IN_WARNING_MAX: Final = 5
"""The most access tokens that a warning names. It counts the others."""
_SECRET_PREFIX: Final = "shardraft_"
"""Lets people and secret scanners recognize a leaked secret."""
_SECRET_BYTES: Final = 32


@attrs.frozen(slots=False)
class AccessToken(Grantee):
    """One entry of a token file. ``expires`` is a Unix time."""

    name: str
    sha256: str = attrs.field(repr=False)
    expires: int
    grants: tuple[Grant, ...]

    def __attrs_post_init__(self) -> None:
        if not re.fullmatch(r"\w[\w.@+-]*", self.name) or len(self.name) > NAME_CHARS_MAX:
            raise InvalidArgument(
                f"the name of an access token must be 1 to {NAME_CHARS_MAX} letters, digits or characters of _.@+-, "
                "and begin with a letter or digit"
            )
        if not re.fullmatch(r"[0-9a-f]{64}", self.sha256):
            raise InvalidArgument("sha256 must be 64 hexadecimal digits in lower case")
        check_grant_count("an access token", self.grants)

    @property
    def has_expired(self) -> bool:
        return time.time() >= self.expires

    @property
    def label(self) -> str:
        return f"the access token {self.name}"

    def as_value(self) -> dict[str, Any]:
        """Return the JSON fields of this token, without its hash."""
        expires = datetime.fromtimestamp(self.expires, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        return {"name": self.name, "expires": expires, "grants": [str(grant) for grant in self.grants]}


def new_token(name: str, grants: Iterable[str], days: float) -> tuple[AccessToken, str]:
    """Return a new access token and its secret."""
    secret = _SECRET_PREFIX + secrets.token_hex(_SECRET_BYTES)
    expires = int(time.time() + days * 86_400)
    return AccessToken(name, hash_of(secret.encode()), expires, tuple(map(_parse_grant, grants))), secret


def check_no_secret(text: str, expected: str) -> None:
    """Raise ``InvalidArgument`` if ``text`` contains a secret, so that no later error quotes it."""
    if re.search(f"{_SECRET_PREFIX}[0-9a-f]{{{2 * _SECRET_BYTES}}}", text):
        raise InvalidArgument(f"expected {expected}, but got the secret of an access token")


def expiry_warning(tokens: Iterable[AccessToken], *, names_tokens: bool = True) -> str:
    """Return a warning that names or counts the access tokens that have expired or expire soon, or else ""."""
    now = time.time()
    # The file does not say when a token was created, so a short validity does not shorten the period of warning.
    ending = [token for token in tokens if token.expires - now < WARNING_SECONDS]
    if ending and not names_tokens:
        number = counted(len(ending), "access token has expired or expires", "access tokens have expired or expire")
        return f"{number} soon; shardraft tokens list shows which"
    # Those that still work come first, so that expired ones that nobody revoked cannot hide them.
    ending.sort(key=lambda token: (token.expires <= now, abs(token.expires - now), token.name))
    parts = [
        f"the access token {token.name} {'expired' if token.expires <= now else 'expires'} on {date_of(token.expires)}"
        for token in ending[:NAMED_IN_WARNING_MAX]
    ]
    if len(ending) > len(parts):
        parts.append(f"shardraft tokens list shows {len(ending) - len(parts)} more")
    return "; ".join(parts)


def hash_of(secret: bytes) -> str:
    # A secret has 256 random bits, so it needs neither a salt nor a slow hash.
    return hashlib.sha256(secret).hexdigest()


def _parse_grant(text: str) -> Grant:
    check_no_secret(text, "a grant")
    grant = Grant.parse(text)
    grant.check_excludes_other_locks()
    return grant


def encode_tokens(tokens: Sequence[AccessToken]) -> bytes:
    entries = [token.as_value() | {"sha256": token.sha256} for token in tokens]
    data = json.dumps({"format": FORMAT, "tokens": entries}, indent=2).encode() + b"\n"
    if len(data) > FILE_BYTES_MAX:
        raise InvalidArgument(f"the token file would exceed {FILE_BYTES_MAX} bytes: revoke unused access tokens")
    return data


def read_token_file(path: Path) -> bytes:
    """Return the input for ``decode_tokens``. Raises ``InvalidArgument``."""
    check_no_secret(str(path), "the path of a token file")
    try:
        if path.exists() and not path.is_file():  # Opening a pipe would block the gateway.
            raise InvalidArgument(f"the token file {path} is not a regular file")
        with path.open("rb") as file:
            return file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        if path.suffix == ".json" or os.path.lexists(path):
            raise InvalidArgument(f"the token file {path} cannot be read: {error.strerror}") from None
        raise InvalidArgument(
            f"the token file cannot be read: {error.strerror}; its path is not shown, in case it is a password"
        ) from None


def decode_tokens(data: bytes, path: Path) -> list[AccessToken]:
    """Parse a token file. Raises ``InvalidArgument`` if any part of it is invalid.

    The error does not quote the file, because it is logged, and someone may have saved a secret there.
    """
    try:
        return _decode(data)
    except InvalidArgument as error:
        problem = str(error)
    except json.JSONDecodeError as error:
        problem = f"line {error.lineno} is not valid JSON"
    except (ValueError, RecursionError):
        problem = "it is not valid JSON"
    raise InvalidArgument(f"the token file {path} cannot be used: {problem}; correct or replace the file")


def _decode(data: bytes) -> list[AccessToken]:
    if len(data) > FILE_BYTES_MAX:
        raise InvalidArgument(f"it is above the limit of {FILE_BYTES_MAX} bytes")
    document = json.loads(data, object_pairs_hook=_unique_fields)
    if isinstance(document, dict) and isinstance(found := document.get("format"), int) and found != FORMAT:
        raise InvalidArgument(f"it has format {found}, and this version of shardraft reads format {FORMAT}")
    _check_fields(document, {"format": int, "tokens": list})
    tokens = []
    for number, entry in enumerate(document["tokens"], 1):
        try:
            tokens.append(_decode_entry(entry))
        except InvalidArgument as error:
            raise InvalidArgument(f"entry {number}: {error}") from None
    if not len(tokens) == len({token.name for token in tokens}) == len({token.sha256 for token in tokens}):
        raise InvalidArgument("two entries have the same name or hash")
    return tokens


def _decode_entry(entry: Any) -> AccessToken:
    _check_fields(entry, {"name": str, "expires": str, "grants": list, "sha256": str})
    try:
        expires = datetime.strptime(entry["expires"], "%Y-%m-%dT%H:%M:%S%z").astimezone(UTC)
    except (ValueError, OverflowError):
        raise InvalidArgument("expires must be a time such as 2030-01-31T12:00:00Z") from None
    grants = tuple(_parse_grant(str(text)) for text in entry["grants"])
    return AccessToken(entry["name"], entry["sha256"], int(expires.timestamp()), grants)


def _check_fields(fields: object, types: dict[str, type]) -> None:
    # An unknown field is an error, because its author may have meant it as a restriction.
    if not isinstance(fields, dict) or {name: type(value) for name, value in fields.items()} != types:
        expected = ", ".join(f"{name} ({kind.__name__})" for name, kind in types.items())
        raise InvalidArgument(f"expected an object with exactly the fields {expected}")


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise InvalidArgument("an object has the same field twice")
    return fields
