"""A Swarm's services and secrets are read through its manager's engine."""

from __future__ import annotations

import json
from typing import Any

import pytest

from dray.cli.workflows.swarm.core.suspension import build_suspended_spec, restore_original_spec
from dray.cli.workflows.swarm.engine_calls import read_swarm
from dray.cli.workflows.swarm.secret_extraction import extract_secrets
from dray.cli.workflows.swarm.swarm_services import SwarmServices
from dray.errors import FailedPrecondition, InvalidRequest
from tests.support.fakes.scripted_engine import Response
from tests.unit.cli.swarm.builders import (
    a_file,
    a_listed_service,
    a_listed_task,
    a_mount,
    a_network,
    a_swarm_node,
)
from tests.unit.cli.swarm.fakes import TASK, Clock, FakeEngine


def refused(status: int, message: str) -> Response:
    """Return an answer with an error."""
    return Response({"message": message}, status)


async def hand_over(engine: FakeEngine) -> Any:
    """Have the secret `shop_pw` handed over."""
    return await extract_secrets(engine, Clock(), [a_file("shop_pw", "shop")])


def is_tidy(engine: FakeEngine) -> bool:
    """Return whether the service and its image are gone again."""
    removed = [each for each in engine.asked if each.startswith("DELETE")]
    return len(removed) == 2 and removed[0] == "DELETE /services/made"


async def test_a_secret_is_exported_through_a_temporary_service() -> None:
    """Byte for byte; nothing that is sent has it, and no registry is asked."""
    engine = FakeEngine()
    assert await hand_over(engine) == {"shop_pw": b"pa$$\x00\n"}
    assert not any(b"pa$$" in each for each in engine.sent)
    sent = engine.sent[engine.asked.index("POST /services/create")]
    spec = json.loads(sent.removeprefix(b"/services/create"))
    assert spec["TaskTemplate"]["ContainerSpec"]["Image"] == "sha256:1"
    assert spec["TaskTemplate"]["LogDriver"] == {"Name": "none"}
    assert is_tidy(engine)


@pytest.mark.parametrize(
    "answers",
    [
        {"GET_/exec/e1/json": {"ExitCode": 1}},
        {"POST_/containers/c1/exec": refused(409, "container is not running")},
        {"GET_/tasks": [[TASK | {"Status": {"State": "rejected", "Err": "no disk"}}], []]},
        {"GET_/tasks": [[], []]},
    ],
    ids=["cat", "exec", "rejected", "never"],
)
async def test_a_failed_secret_export_leaves_no_service_or_image(
    answers: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the service nor its image."""
    # Fewer polls: the clock is virtual, but each one is an HTTP request.
    monkeypatch.setattr("dray.cli.workflows.swarm.secret_extraction._POLL_INTERVAL_S", 10.0)
    engine = FakeEngine(**answers)
    with pytest.raises(Exception, match=r"secret|refuses"):
        await hand_over(engine)
    assert is_tidy(engine)


async def test_secrets_cannot_be_exported_on_a_drained_manager() -> None:
    """No task would begin there."""
    engine = FakeEngine(**{"GET_/nodes/n1": {"Spec": {"Availability": "drain"}}})
    with pytest.raises(FailedPrecondition, match="starts none here"):
        await hand_over(engine)
    assert "POST /services/create" not in engine.asked


async def test_the_swarm_listing_has_the_original_specs_of_suspended_services() -> None:
    """Stopped services as they were, and networks of the engine by name."""
    attached = {"Networks": [{"Target": "own"}, {"Target": "shop_default"}]}
    service = a_listed_service("shop_db", "shop", template=attached)
    held = service | {"Spec": build_suspended_spec(service["Spec"], ["n2"])}
    engine = FakeEngine(
        **{
            "GET_/services": [held],
            "GET_/tasks": [[], []],
            "GET_/networks": [a_network("shop_default", "shop"), {"Id": "x", "Scope": "local"}],
            "GET_/networks/own": {"Id": "own", "Name": "host"},
        }
    )
    listing = await read_swarm(engine)
    spec = listing.services[0]["Spec"]
    assert listing.data_nodes_by_suspended_service == {"shop_db": ("n2",)}
    assert spec["Mode"] == {"Replicated": {"Replicas": 1}}
    assert [each["Target"] for each in spec["TaskTemplate"]["Networks"]] == ["host", "shop_default"]
    assert [each["Name"] for each in listing.networks] == ["shop_default", "host"]


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (refused(503, "This node is not a swarm manager."), FailedPrecondition),
        (refused(500, "broken"), InvalidRequest),
    ],
    ids=["no manager", "broken"],
)
async def test_a_non_manager_engine_raises_failed_precondition_and_a_500_invalid_request(
    reply: Response, error: type[Exception]
) -> None:
    """Who is on the wrong machine is told so."""
    engine = FakeEngine(**{"GET_/services": reply})
    with pytest.raises(error):
        await read_swarm(engine)


async def test_a_suspended_service_resumes_on_the_node_with_its_data() -> None:
    """Else the Swarm would start it on any machine, with an empty volume."""
    service = a_listed_service("db", container={"Mounts": [a_mount("data")]})
    engine = FakeEngine(
        **{
            "GET_/services": [service],
            "GET_/nodes": [a_swarm_node("n1"), a_swarm_node("n2")],
            "GET_/tasks": [[a_listed_task("db", "id-n2")], []],
        }
    )
    await SwarmServices(engine, Clock(), 5.0).stop(["db"])
    sent = engine.sent[engine.asked.index("POST /services/db/update")]
    stopped = {"Spec": json.loads(sent[sent.index(b"{") :])}
    assert stopped["Spec"]["Mode"] == {"Replicated": {"Replicas": 0}}
    again = restore_original_spec(stopped)["Spec"]["TaskTemplate"]
    assert again["Placement"]["Constraints"] == ["node.id == id-n2"]


async def test_an_update_keeps_fields_that_the_sdk_does_not_know() -> None:
    """A stopped service must be restorable exactly, also on a newer Swarm."""
    service = a_listed_service("db")
    service["Spec"]["NewField"] = {"Value": 1}
    engine = FakeEngine(**{"GET_/services": [service], "GET_/tasks": [[]]})
    await SwarmServices(engine, Clock(), 5.0).stop(["db"])
    sent = engine.sent[engine.asked.index("POST /services/db/update")]
    assert sent.startswith(b"/services/db/update?version=")
    assert json.loads(sent[sent.index(b"{") :])["NewField"] == {"Value": 1}
