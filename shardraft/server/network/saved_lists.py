"""Copies revocation lists and their CAs into the data directory, so that a restart without ca.crl readmits nobody."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Final

from shardraft.errors import InvalidArgument, StorageError
from shardraft.platform.durable import replace_file
from shardraft.tls.revocation import Revocations, issuers_path

OWN_LISTS: Final = "revoked.crl"
GATEWAY_LISTS: Final = "gateway-revoked.crl"


class SavedLists:
    """Adds the lists in ``path`` to ``revocations``, and saves later changes. Raises ``StorageError``."""

    def __init__(self, revocations: Revocations, path: Path) -> None:
        self._revocations = revocations
        self._path = path
        self._saved: object = None
        self._writer: threading.Thread | None = None
        try:
            revocations.restore(path)
        except InvalidArgument as error:
            raise StorageError(str(error)) from None

    def poll(self) -> None:
        """Save the lists unless they are saved. A thread writes them, because a sync would block the main loop."""
        lists = self._revocations.lists
        if lists and lists is not self._saved and not (self._writer and self._writer.is_alive()):
            issuers = "".join(dict.fromkeys(each.authority.pem for each in lists.values())).encode()
            texts = [each.pem if key == each.authority_id else _bare_base64(each.pem) for key, each in lists.items()]
            texts += [each.pem for each in self._revocations.unverified]
            arguments = lists, issuers, b"".join(texts)
            self._writer = threading.Thread(target=self._write, args=arguments, name="list-writer", daemon=True)
            self._writer.start()

    def _write(self, lists: object, issuers: bytes, content: bytes) -> None:
        try:
            # The issuers come first, so that a crash between the two writes leaves no list without its CA.
            for path, data in ((issuers_path(self._path), issuers), (self._path, content)):
                replace_file(path, data)
        except OSError as error:
            problem = f"cannot be written in the data directory ({error.strerror})"
            self._revocations.save_fault = f"{path.name} {problem}"
        else:
            self._saved, self._revocations.save_fault = lists, ""


def _bare_base64(pem: bytes) -> bytes:
    """Encode a partial list as the saved file has it: without the PEM lines, which only complete lists have."""
    return b"".join(pem.splitlines(keepends=True)[1:-1])
