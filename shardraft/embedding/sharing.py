"""Lets the handles of one process share one attachment for each directory, and one thread that checks the hosts.

A handle that is never closed keeps its host running. With an attachment for each handle, a program that opens the
directory for every request would run out of descriptors.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from typing import Final

from shardraft.embedding.attachment import CHECK_SECONDS, NO_FORK, Attachment


class SharedAttachment:
    """An attachment, and the handles that use it."""

    def __init__(self, attachment: Attachment) -> None:
        self.attachment = attachment
        self.checked_handles = 0
        """The number of open handles that need ``_Checker``."""
        self._open_handles = 0
        """This includes the handles that were dropped without being closed."""
        self._live_handles: weakref.WeakSet[object] = weakref.WeakSet()
        self._at_exit: weakref.finalize[..., SharedAttachment] | None = None

    def add(self, handle: object, *, is_checked: bool) -> None:
        self._open_handles += 1
        self.checked_handles += is_checked
        self._live_handles.add(handle)

    def remove(self, handle: object, *, is_checked: bool) -> bool:
        """Returns whether ``handle`` was the last one. The caller must then detach."""
        with NO_FORK:
            self._open_handles -= 1
            self.checked_handles -= is_checked
            self._live_handles.discard(handle)
            return not self._open_handles and self.end_if_dropped()

    def end_if_dropped(self) -> bool:
        """Stop sharing the attachment unless the program still has a handle. Returns whether the caller must detach."""
        with NO_FORK:
            if self._live_handles or self not in _SHARED:
                return False
            _SHARED.remove(self)
            if self._at_exit is not None:
                self._at_exit.detach()
            return True

    def release_at_exit(self, release: Callable[[Attachment], None]) -> None:
        """Call ``release`` at the end of the process, if only dropped handles are open by then."""
        with NO_FORK:
            if self._at_exit is None:
                self._at_exit = weakref.finalize(
                    self, lambda: release(self.attachment) if self.end_if_dropped() else None
                )


def share(attachment: Attachment, handle: object, *, is_checked: bool) -> SharedAttachment:
    """Return the attachment that ``handle`` must use from now on: an earlier one if it works, or else its own."""
    with NO_FORK:
        shared = None
        for each in [each for each in _SHARED if each.attachment.directory.name == attachment.directory.name]:
            if not each.attachment.why_unusable():
                shared = each
            elif each.end_if_dropped():
                each.attachment.detach()
                each.attachment.close()
        if shared is None:
            shared = SharedAttachment(attachment)
            _SHARED.append(shared)
        else:
            shared.attachment.absorb(attachment)
        if is_checked:
            _CHECKER.start()
        shared.add(handle, is_checked=is_checked)
        return shared


def resume_checks() -> None:
    """Start the periodic checks again in a forked child, which may outlive the process that has made them so far."""
    with NO_FORK:
        _CHECKER.start()


class _Checker:
    """Checks the hosts periodically. If a host and its supervisor are both killed, only a user can restart them."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        if self._thread is None or not self._thread.is_alive():  # A forked child has no thread.
            self._thread = threading.Thread(target=self._run, name="shardraft host check", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        while True:
            time.sleep(CHECK_SECONDS)
            with NO_FORK:
                attachments = [each.attachment for each in _SHARED if each.checked_handles]
                if not attachments:
                    self._thread = None
                    return
            for attachment in attachments:
                attachment.check_unless_failed()


_SHARED: Final[list[SharedAttachment]] = []
"""The attachments with open handles. ``NO_FORK`` guards the list and their counts."""
_CHECKER: Final = _Checker()
