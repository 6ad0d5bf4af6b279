"""Logs the failures that a daemon carries on after, without flooding the log from a loop."""

from __future__ import annotations

import contextlib
from typing import Any, Final

from dray.clock import SystemClock
from dray.daemon.log import Logger

REPEAT_INTERVAL_S: Final = 60.0

_logged_at_s: dict[str, float] = {}  # events are constant phrases, so it stays small


class log_failure(contextlib.suppress):
    """Like `contextlib.suppress`, but logs a warning: at most once a minute for each event."""

    def __init__(self, log: Logger, event: str, *errors: type[Exception], **fields: object) -> None:
        """Suppress `errors`; the log line gets `fields` and the error's text."""
        super().__init__(*errors)
        self._log, self._event, self._fields = log, event, fields

    def __exit__(self, kind: Any, error: BaseException | None, traceback: Any) -> bool:
        """Log the error if it is one to suppress, and return whether it is."""
        if not super().__exit__(kind, error, traceback):
            return False
        now_s, last_s = SystemClock().monotonic_s(), _logged_at_s.get(self._event)
        if last_s is None or now_s - last_s >= REPEAT_INTERVAL_S:
            _logged_at_s[self._event] = now_s
            self._log.warning(self._event, error=str(error) or kind.__name__, **self._fields)
        return True
