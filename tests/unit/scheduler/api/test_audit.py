"""The audit log says what a call changes."""

from dray.api.v1 import cluster_pb2
from dray.scheduler.api.audit import extract_request_fields


def test_a_users_new_rights_are_named():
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


def test_removed_volumes_are_named():
    """With their node."""
    request = cluster_pb2.RemoveStorageRequest(node="n1", removal={"volumes": ["shop_db", "x"]})
    assert extract_request_fields(request, "") == {"node": "n1", "volume": "shop_db,x"}
