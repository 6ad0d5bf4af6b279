"""The audit log says what a call changes."""

import pytest

from dray.api.v1 import cluster_pb2
from dray.scheduler.api.authorization import extract_request_fields


def test_set_user_audit_fields_list_the_role_projects_and_allowances():
    """The role, the projects and what is allowed."""
    user = cluster_pb2.User(
        name="eve", role=cluster_pb2.ROLE_TENANT, projects=["a", "b"], allowed=["image=x"]
    )
    assert extract_request_fields(cluster_pb2.SetUserRequest(user=user), "") == {
        "account": "eve",
        "role": "tenant",
        "projects": "a,b",
        "allowed": "image=x",
    }


def test_remove_storage_audit_fields_list_the_node_and_volumes():
    """With their node."""
    request = cluster_pb2.RemoveStorageRequest(node="n1", removal={"volumes": ["shop_db", "x"]})
    assert extract_request_fields(request, "") == {"node": "n1", "volume": "shop_db,x"}


@pytest.mark.parametrize(
    ("request_", "details"),
    [
        (
            cluster_pb2.RemoveProjectRequest(write={"dry_run": True}, remove_volumes=True),
            "dry_run=True remove_volumes=True",
        ),
        (
            cluster_pb2.ScaleServicesRequest(scales=[{"service": "web", "replicas": 3}]),
            "scales=(service=web replicas=3)",
        ),
        (
            cluster_pb2.UpdateNodeRequest(
                labels_removed=["a", "b"], availability="AVAILABILITY_DRAIN"
            ),
            "labels_removed=a,b availability=availability_drain",
        ),
        (
            cluster_pb2.SetAlertTargetRequest(target={"name": "chat"}, url="https://x.test/token"),
            "name=chat",
        ),
        (
            cluster_pb2.SetBackupTargetRequest(
                name="s3", spec={"url": "s3://key@x.test"}, credentials={"passphrase": "hidden"}
            ),
            "name=s3",
        ),
    ],
)
def test_audit_details_list_request_options_without_credentials(request_, details):
    """The log distinguishes a dry run from a real one."""
    assert extract_request_fields(request_, "") == {"details": details}
