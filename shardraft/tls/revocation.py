"""Keeps the newest revocation list of each CA, whatever happens to the file (docs/troubleshooting/revocation.md).

OpenSSL's own check is not used: it refuses everyone when a list has expired or a CA has none, and it does not apply to
open connections.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from shardraft.errors import InvalidArgument
from shardraft.tls.chain import ChainMember, authorities_in, date_of

if TYPE_CHECKING:
    from shardraft.tls.crl_format import RevocationList, UnverifiedList

REVOKED: Final = "ca.crl"
LIST_FILE_BYTES_MAX: Final = 4 << 20
"""Limit on the size of the file, because a host decodes it in its main loop."""


def issuers_path(saved_lists: Path) -> Path:
    """Return the file for the CAs of the saved lists. The file of the lists holds nothing else."""
    return saved_lists.with_name(f"{saved_lists.stem}-issuers.pem")


class Revocations:
    """The revocation lists that were loaded from ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.lists: Mapping[str, RevocationList] = {}
        """The main list of each CA by ``authority_id``, followed by any partial lists under longer keys.

        A change replaces the mapping, so its identity tells whether it changed. No CA is ever removed: a peer can
        present a chain to a trusted CA that this process has never seen, and a list affects only its own CA.
        """
        self.unverified: Sequence[UnverifiedList] = ()
        """The lists that are stored without their CAs, and whose CAs have left the directory."""
        self.fault = ""
        """Why the file, or a list in it, cannot be used; or ""."""
        self.save_fault = ""
        """Why the copy for the next start could not be written, or "". Set by ``server.network.saved_lists``."""
        self._path = folder / REVOKED
        self._in_file: Mapping[str, RevocationList] = {}
        self._authorities: Sequence[ChainMember] = ()
        self._saved_issuers: Sequence[ChainMember] = ()
        """These CAs only verify lists. They are never trusted in a handshake."""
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

    def restore_issuers(self, saved_lists: Path) -> None:
        """Accept lists from the CAs that an earlier run has saved, if any. Raises ``InvalidArgument``."""
        path = issuers_path(saved_lists)
        try:
            self._saved_issuers = authorities_in(path) if os.path.exists(path) else ()
        except OSError:
            remedy = "delete it; the saved revocation lists still apply"
            raise InvalidArgument(f"{os.path.realpath(path)} is damaged or unreadable: {remedy}") from None

    def restore(self, path: Path) -> None:
        """Adopt the lists that an earlier run has saved, if any. Raises ``InvalidArgument``."""
        if not os.path.exists(path):
            return
        from shardraft.tls.crl_format import UnverifiedList, decode_lists

        self.restore_issuers(path)
        try:
            self.unverified = [UnverifiedList(crl) for crl in decode_lists(path.read_bytes())]
        except (OSError, InvalidArgument):
            remedy = f"check that {self._path} is the newest list, and delete the copy"
            raise InvalidArgument(f"the copy {os.path.realpath(path)} is damaged or unreadable: {remedy}") from None
        # The saved lists come first, so that the file replaces them by the same rules as in a running process.
        lists: dict[str, RevocationList] = {}
        self._verify_saved(lists, self._issuers(self._authorities))
        for loaded in self.lists.values():
            _adopt(lists, loaded)
        self.lists, self._stamp = lists, None
        self.refresh(self._authorities)

    def why_revoked(self, chain: Sequence[ChainMember]) -> str:
        """Return a predicate for the first certificate of ``chain`` if it or an issuer is revoked, or else ""."""
        for member in chain:
            is_listed = any(each.revokes(member) for each in self.lists.values())
            if is_listed or any(each.revokes(member, chain) for each in self.unverified):
                what = "is revoked" if member is chain[0] else "was issued by a CA that is revoked"
                return f"{what} (serial number {member.serial})"
        return ""

    def current(self) -> list[RevocationList]:
        """Return the lists to report: the main list of each CA whose certificate or list is still in the directory.

        The others remain in force, because a peer can present an intermediate CA itself.
        """
        return [each for key, each in self.lists.items() if key == each.authority_id and self._is_current(each)]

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

    def _is_current(self, held: RevocationList) -> bool:
        from shardraft.tls.crl_format import authority_id_of

        # The name alone is not enough, because a CA's successor may have the same name.
        same_name = (each for each in self._authorities if each.subject == held.authority.subject)
        return held.authority_id in self._in_file or held.authority_id in map(authority_id_of, same_name)

    def _issuers(self, authorities: Sequence[ChainMember]) -> list[ChainMember]:
        """Return the CAs whose lists are accepted."""
        return [*authorities, *(each.authority for each in self.lists.values()), *self._saved_issuers]

    def _verify_saved(self, lists: dict[str, RevocationList], issuers: Sequence[ChainMember]) -> None:
        """Move the lists that one of ``issuers`` has signed from ``unverified`` to ``lists``."""
        from shardraft.tls.crl_format import verify_list

        remaining = []
        for saved in self.unverified:
            try:
                _adopt(lists, verify_list(saved.crl, issuers))
            except InvalidArgument:
                remaining.append(saved)
        self.unverified = remaining

    def _load(self, data: bytes, authorities: Sequence[ChainMember]) -> str:
        """Adopt each usable list that is not older than the one in use. Returns the last problem, or ""."""
        from shardraft.tls.crl_format import decode_lists, verify_list

        if len(data) > LIST_FILE_BYTES_MAX:
            return f"it exceeds the limit of {LIST_FILE_BYTES_MAX} bytes"
        try:
            decoded = decode_lists(data)
        except InvalidArgument as error:
            return str(error)
        problem, lists, issuers = "", dict(self.lists), self._issuers(authorities)
        self._verify_saved(lists, issuers)
        in_file: dict[str, RevocationList] = {}
        for crl in decoded:
            try:
                found = verify_list(crl, issuers)
            except InvalidArgument as error:
                problem = str(error)
                continue
            problem = _adopt(lists, found) or problem
            if lists[found.authority_id] is found or found.authority_id not in in_file:
                in_file[found.authority_id] = found
        self.lists, self._in_file = lists, in_file
        return problem


def _adopt(lists: dict[str, RevocationList], found: RevocationList) -> str:
    """Add ``found`` to ``lists`` unless it is outdated, and remove the lists it replaces. Returns a problem, or ""."""
    main = lists.get(found.authority_id, found)
    older, newer = (found, main) if found.is_older_than(main) else (main, found)
    if not newer.covers(older):
        # Each list may revoke certificates that the other omits, so both apply.
        key = f"{found.authority_id}/{found.scope.hex()}"
        if not found.is_older_than(lists.get(key, found)):
            lists[key] = found
        return (
            f"the lists of {found.authority.label} have different distribution points, and the newer list is partial "
            "or omits earlier entries: use a complete one"
        )
    if newer is found:
        lists[found.authority_id] = found
        for key, partial in list(lists.items()):
            if key.startswith(f"{found.authority_id}/") and not found.is_older_than(partial) and found.covers(partial):
                del lists[key]
    return ""
