"""Standard input and followed logs end when they should, and no earlier."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from dray.cli.terminal import attach
from dray.cli.workflows.logs import stream
from dray.views import ListServicesResponse, ListTasksResponse, LogQuery, SlotState, Task
from tests.support.builders import a_slot


@pytest.mark.parametrize("path", [__file__, os.devnull])
async def test_files_and_devices_are_read_without_the_event_loop(path, monkeypatch):
    """The kqueue of macOS refuses a device, and never reports the end of a file."""
    monkeypatch.setattr(asyncio.get_running_loop(), "add_reader", pytest.fail)
    descriptor = os.open(path, os.O_RDONLY)
    try:
        while await attach._read_chunk(descriptor):
            pass
    finally:
        os.close(descriptor)


@pytest.mark.parametrize(("service", "end"), [("web", None), ("other", "stopped")])
async def test_logs_are_followed_until_the_container_of_a_removed_service_has_ended(service, end):
    """The service is gone at once, while its container still writes its last lines."""

    async def list_services(_):
        return ListServicesResponse()

    async def list_tasks(_, **__):
        return ListTasksResponse(tasks=(Task(a_slot(1, service), SlotState.STOPPING),))

    client = SimpleNamespace(list_services=list_services, list_tasks=list_tasks)
    assert await stream._find_log_end(client, LogQuery("shop", ("web",))) == end
