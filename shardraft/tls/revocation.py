"""Keeps the newest revocation list of each CA, whatever happens to the file (docs/revocation.md).

OpenSSL's own check is not used: it refuses everyone when a list has expired or a CA has none, and it does not apply to
open connections.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from shardraft.errors import InvalidArgument
from shardraft.tls.chain import ChainMember, date_of

if TYPE_CHECKING:
    from shardraft.tls.crl_format import RevocationList

REVOKED: Final = "ca.crl"
LIST_FILE_BYTES_MAX: Final = 4 << 20
"""Limit on the size of the file, because a host decodes it in its main loop."""


class Revocations:
    """The revocation lists that were loaded from ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.lists: Mapping[str, RevocationList] = {}
        """The lists by ``authority_id``. A change replaces the mapping, so its identity tells whether it changed."""
        self.fault = ""
        """Why the file, or a list in it, cannot be used; or ""."""
        self.save_fault = ""
        """Why the copy for the next start could not be written, or "". Set by ``server.saved_lists``."""
        self._path = folder / REVOKED
        self._in_file: Mapping[str, RevocationList] = {}
        self._authorities: Sequence[ChainMember] = ()
        self._stamp: object = None

    def refresh(self, authorities: Sequence[ChainMember]) -> None:
        """Load the file if it or the CAs have changed. Problems are reported in ``fault`` and ``warnings``."""
        try:
            status = self._path.stat()
            stamp = status.st_ino, status.st_ctime_ns, status.st_size
            if stamp == self._stamp and authorities is self._authorities:
                return
            with self._path.open("rb") as file:
                problem = self._load(file.read(LIST_FILE_BYTES_MAX + 1), authorities)
            self._stamp = stamp
        except OSError as error:
            self._stamp, self._in_file = None, {}
            is_absent = isinstance(error, FileNotFoundError) and not os.path.islink(self._path)
            problem = "" if is_absent else str(error.strerror)
        self._authorities = authorities
        self.fault = problem and f"the revocation list {self._path} cannot be used: {problem}"

    def restore(self, path: Path) -> None:
        """Adopt the newer lists among those that an earlier run has saved, if any. Raises ``InvalidArgument``."""
        if not os.path.exists(path):
            return
        from shardraft.tls.crl_format import decode_lists, verify_list

        try:
            decoded = decode_lists(path.read_bytes())
        except (OSError, InvalidArgument):
            remedy = f"check that {self._path} is the newest list, and delete the copy"
            raise InvalidArgument(f"the copy {os.path.realpath(path)} is damaged or unreadable: {remedy}") from None
        for crl in decoded:
            with suppress(InvalidArgument):  # The list's CA is no longer trusted.
                saved = verify_list(crl, self._authorities)
                held = self.lists.get(saved.authority_id)
                if held is None or held.is_older_than(saved):
                    self.lists = {**self.lists, saved.authority_id: saved}

    def why_revoked(self, chain: Sequence[ChainMember]) -> str:
        """Return a predicate for the first certificate of ``chain`` if it or an issuer is revoked, or else ""."""
        for member in chain:
            if any(each.revokes(member) for each in self.lists.values()):
                what = "is revoked" if member is chain[0] else "was issued by a CA that is revoked"
                return f"{what} (serial number {member.serial})"
        return ""

    def current(self) -> list[RevocationList]:
        """Return the lists to report: those of the CAs that are still in the directory.

        The others remain in force, because a peer can present an intermediate CA itself.
        """
        subjects = {each.subject for each in self._authorities}
        return [each for each in self.lists.values() if each.authority.subject in subjects]

    def warnings(self) -> list[str]:
        found = [each for each in (self.fault, self.save_fault) if each]
        for held in self.current():
            subject, stored = f"the revocation list of {held.authority.label}", self._in_file.get(held.authority_id)
            if not self.fault and stored is not held:
                problem = "is missing from" if stored is None else "was replaced by an older one in"
                found.append(f"{subject} {problem} {self._path}: it still applies here, but restore the file")
            if held.ends is not None and time.time() > held.ends:
                found.append(f"{subject} has expired, on {date_of(held.ends)}: it still applies, but get a newer one")
        return found

    def _load(self, data: bytes, authorities: Sequence[ChainMember]) -> str:
        """Adopt each usable list that is not older than the one in use. Returns the last problem, or ""."""
        from shardraft.tls.crl_format import decode_lists, verify_list

        if len(data) > LIST_FILE_BYTES_MAX:
            return f"it exceeds the limit of {LIST_FILE_BYTES_MAX} bytes"
        try:
            decoded = decode_lists(data)
        except InvalidArgument as error:
            return str(error)
        problem, lists = "", dict(self.lists)
        in_file: dict[str, RevocationList] = {}
        for crl in decoded:
            try:
                found = verify_list(crl, authorities)
            except InvalidArgument as error:
                problem = str(error)
                continue
            held = lists.get(found.authority_id, found)
            if held.scope != found.scope:
                problem = f"the lists of {found.authority.label} have different distribution points: use a complete one"
            elif found.is_older_than(held):
                in_file.setdefault(found.authority_id, found)
            else:
                lists[found.authority_id] = in_file[found.authority_id] = found
        self.lists, self._in_file = lists, in_file
        return problem
