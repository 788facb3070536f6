"""``shardraft delete --prefix``: deletes keys, shows progress, and says how far it got after an error."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable
from typing import Final

from shardraft.cli.common.output import json_of, print_done, print_json
from shardraft.cli.common.progress import PROGRESS_LINE_SECONDS, print_progress, spinner
from shardraft.cli.common.target import Target, blocking_router
from shardraft.errors import InvalidArgument, PermissionDenied, ShardraftError
from shardraft.reporting import EXIT_INTERRUPTED, counted, exit_code_of
from shardraft_router.blocking import Router
from shardraft_router.scan import delete_prefix

_OUTCOME: Final = re.compile(r"; (it was not applied|its outcome is unknown)")
"""An error's statement about a single delete, which would be misread as one about the whole command."""
_RUN_AGAIN: Final = ", and the others may remain: run the command again"


class Progress:
    """Counts the keys that were deleted or created. Without a terminal, it prints a line at intervals."""

    def __init__(
        self, show: Callable[[int, str], None], clock: Callable[[], float] = time.monotonic, verb: str = "deleted"
    ) -> None:
        self.count = 0
        self._verb = verb
        self._show = show
        self._clock = clock
        self._started_at = self._printed_at = clock()

    def update(self, count: int) -> None:
        if count == self.count:
            return
        self.count, now = count, self._clock()
        self._show(count, f"{count / max(now - self._started_at, 0.001):.0f} per second")
        if not sys.stderr.isatty() and now - self._printed_at >= PROGRESS_LINE_SECONDS:
            self._printed_at = now
            print_progress(f"{self._verb} {counted(count, 'key')} so far")


def delete_with_progress(prefix: bytes, target: Target, *, as_json: bool) -> int:
    """Delete the keys with ``prefix``, print the outcome, and return the exit code."""

    def delete(router: Router) -> tuple[int, str, str]:
        driver, _ = router._find()
        try:
            driver.run(delete_prefix, driver, prefix, None, progress.update)
        except ShardraftError as error:
            if error.applied == "no":
                raise  # No key was deleted, so the error's own statement holds for all keys.
            cause = _OUTCOME.sub("", " ".join(str(error).split()))
            # A state machine was kept, or a key may not be written. Another run would not delete these either.
            if isinstance(error, InvalidArgument | PermissionDenied):
                return error.exit_code, cause, ""
            return exit_code_of(error), cause, _RUN_AGAIN
        return 0, "", ""

    with spinner("keys deleted") as show:
        progress = Progress(show)
        try:
            with blocking_router(target) as router:
                code, cause, advice = delete(router)
        except KeyboardInterrupt:
            code, cause, advice = EXIT_INTERRUPTED, "interrupted", _RUN_AGAIN
    deleted = f"deleted {progress.count} key{'' if progress.count == 1 else 's'}"
    if not code:
        print_done(json_of({"deleted": progress.count}) if as_json else deleted)
        return 0
    print(f"error: {cause}; {deleted}{advice}", file=sys.stderr)
    if as_json:
        print_json({"deleted": progress.count, "complete": False})
    return code
