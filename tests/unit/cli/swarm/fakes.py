"""Fakes of a Swarm manager's engine, the clock and the command's context."""

from __future__ import annotations

import io
from typing import Any

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.clock import ManualClock
from dray.docker_api.core.answers.log_frames import encode_frame
from dray.machine.engine_client import EngineClient
from tests.support.fakes.scripted_engine import Response, ScriptedEngine


class Clock(ManualClock):
    """A clock that passes by itself."""

    async def sleep(self, duration_s: float) -> None:
        """Let the time pass at once."""
        self._monotonic_s += duration_s


NODE = {"ID": "n1", "Spec": {"Availability": "active"}}
TASK = {
    "ServiceID": "made",
    "Status": {"State": "running", "ContainerStatus": {"ContainerID": "c1"}},
}


class FakeEngine(EngineClient):
    """Answers by method and path; a list is answered one after the other, and its last stays."""

    def __init__(self, **answers: Any) -> None:
        """Know what a manager knows."""
        super().__init__(ScriptedEngine(self._respond).dial)
        self.answers: dict[str, Any] = {
            "GET /info": {"Swarm": {"NodeID": "n1"}},
            "GET /nodes/n1": NODE,
            "POST /images/create": {},
            "POST /services/create": {"ID": "made"},
            "GET /tasks": [[TASK], []],
            "POST /containers/c1/exec": {"Id": "e1"},
            "POST /exec/e1/start": encode_frame(2, b"noise")
            + encode_frame(1, b"pa$$")
            + encode_frame(1, b"\x00\n"),
            "GET /exec/e1/json": {"ExitCode": 0},
        } | {name.replace("_", " ", 1): answer for name, answer in answers.items()}
        self.asked: list[str] = []
        self.sent: list[bytes] = []

    def _respond(self, method: str, uri: str, body: bytes) -> Response:
        """Answer a request; what is not known is there and empty."""
        path = f"{method} {uri.partition('?')[0]}"
        self.asked.append(path)
        self.sent.append(uri.encode() + body)
        answer = self.answers.get(path, {"Id": "sha256:1"} if "/images/" in uri else [])
        if path == "GET /tasks" and len(answer) > 1:
            answer = answer.pop(0)
        elif path == "GET /tasks":
            answer = answer[0]
        return answer if isinstance(answer, Response) else Response(answer)


def a_context(**environment: str) -> Context:
    """Return a context whose output nobody reads."""
    settings = CliSettings(environment=tuple(environment.items()))
    return Context(settings, io.StringIO(), io.StringIO())
