"""Runs the worker process that checks a target's URL, or sends a message to it."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from typing import Final

from dray.errors import FailedPrecondition, InvalidRequest
from dray.scheduler.features.alerts.core.messages import Message
from dray.utils.processes import run_process
from dray.utils.programs import DEVNULL

SEND_TIMEOUT_S: Final = 40.0
ERROR_CHARS_MAX: Final = 300
_WORKER_COMMAND: Final = (sys.executable, "-P", "-m", "dray.scheduler.features.alerts.worker")


async def identify_service(url: str, *, is_heartbeat: bool) -> str:
    """Return the kind of a URL, such as "Slack", without sending anything.

    Raises:
        DrayError: It is not valid.
    """
    service_name, error = await _run_worker(url, None, "Heartbeat" if is_heartbeat else "")
    if error:
        raise InvalidRequest(error, hint="docs/guides/monitoring.md has examples")
    return service_name


async def send_message(url: str, message: Message, service_name: str = "") -> None:
    """Send a message to a URL of the kind that `identify_service` gave; a heartbeat gets no text.

    Raises:
        FailedPrecondition: The target may not have got it.
    """
    _, error = await _run_worker(url, message, service_name)
    if error:
        raise FailedPrecondition(error)


async def _run_worker(url: str, message: Message | None, service_name: str) -> tuple[str, str]:
    """Return the URL's kind and an error. The URL goes through a pipe: arguments are public."""
    request = {"url": url, "message": message and asdict(message), "service_name": service_name}
    stdin = json.dumps(request).encode()
    try:
        result = await run_process(
            _WORKER_COMMAND, timeout_s=SEND_TIMEOUT_S, stdin=stdin, stderr=DEVNULL
        )
        response = json.loads(result.output)
    except TimeoutError:
        raise FailedPrecondition(f"no response within {SEND_TIMEOUT_S:g} s") from None
    except OSError as error:
        raise FailedPrecondition(f"cannot start the sender: {error.strerror}") from error
    except ValueError:
        raise FailedPrecondition(f"the sender has crashed with status {result.status}") from None
    return response["service_name"], response["error"][:ERROR_CHARS_MAX]
