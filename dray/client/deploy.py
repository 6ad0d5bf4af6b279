"""Makes the calls `Deploy` and `PullImages`, which only `dray.deploy` uses."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dray import views
from dray.api.v1 import cluster_pb2, deploy_pb2, spec_pb2
from dray.client.large import split_into_apply_requests
from dray.convert import from_proto, to_proto
from dray.errors import Unimplemented

if TYPE_CHECKING:
    from dray.client import Client, Write
    from dray.model import ProjectSpec, ServiceSpec

type DeployEvent = views.DeployNotice | views.ImageProgress | str
"""A notice, the progress of a pull, or what the write waits for."""


@dataclass(frozen=True, slots=True)
class Written:
    """A release that was stored or previewed."""

    response: views.ApplyProjectResponse
    result: views.DeployResult


async def submit(
    client: Client,
    project: ProjectSpec,
    submission: views.Submission,
    write: Write,
    *,
    credentials: Mapping[str, bytes],
    on_event: Callable[[DeployEvent], None],
) -> Written | views.DeployNeed:
    """Have a manager make a release, or say what it needs first. A retry may repeat events.

    Raises:
        InvalidCompose: A secret has no value.
        Unimplemented: All schedulers are of an earlier release.
    """
    opened = cluster_pb2.DeployOpen(
        header=client.header(),
        write=client._encode_write_options(write),
        submission=to_proto(submission, deploy_pb2.Submission),
    )
    _, *more = split_into_apply_requests(project, credentials, opened)
    opened.more_count = len(more)
    requests = [cluster_pb2.DeployRequest(open=opened)]
    requests += [cluster_pb2.DeployRequest(more=part) for part in more]

    def receive(reply: Any) -> None:
        if reply.HasField("header"):
            client.note(from_proto(reply.header, views.ResponseHeader))
        match reply.WhichOneof("event"):
            case "notice":
                on_event(from_proto(reply.notice, views.DeployNotice))
            case "progress":
                on_event(from_proto(reply.progress, views.ImageProgress))
            case "waiting":
                on_event(reply.waiting)

    replies = await _call_any_scheduler(client, requests, receive)
    if replies[-1].HasField("need"):
        return from_proto(replies[-1].need, views.DeployNeed)
    merged = cluster_pb2.ApplyProjectResponse()
    for reply in replies:
        merged.MergeFrom(reply.part)
    result = from_proto(replies[-1].result, views.DeployResult)
    return Written(from_proto(merged, views.ApplyProjectResponse), result)


async def request_pulls(
    client: Client,
    project: str,
    services: Iterable[ServiceSpec],
    options: views.PullOptions,
    credentials: Mapping[str, bytes],
) -> AsyncGenerator[views.PullImagesResponse]:
    """Have the leader pull the images of services; yield the progress, and then the results."""
    request = cluster_pb2.PullImagesRequest(
        project=project,
        services=[to_proto(spec, spec_pb2.ServiceSpec) for spec in services],
        options=to_proto(options, cluster_pb2.PullOptions),
    )
    for registry, auth in sorted(credentials.items()):
        request.registry_credentials.add(registry=registry, auth=auth)
    try:
        async for event in client._stream_and_decode(request, views.PullImagesResponse):
            yield event
    except Unimplemented:
        raise Unimplemented(
            "the cluster's leader runs an earlier release of dray, with which this one cannot pull",
            hint="run `dray upgrade`, or pull with the cluster's release",
        ) from None


async def _call_any_scheduler(
    client: Client, requests: list[Any], receive: Callable[[Any], None]
) -> list[Any]:
    """Explain the refusal if an upgrade has reached no scheduler yet."""
    with contextlib.suppress(Unimplemented):  # raised below, with the way out
        reply_type = cluster_pb2.DeployResponse
        return await client.channels.exchange("Deploy", requests, reply_type, receive)
    await client.get_cluster_info()  # it refuses a release that is too old to be upgraded directly
    raise Unimplemented(
        "the cluster runs an earlier release of dray, to which this one cannot deploy",
        hint="run `dray cluster upgrade`, or deploy with the cluster's release",
    )
