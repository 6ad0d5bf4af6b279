"""Where the request for a commit's status goes."""

import json

import pytest

from dray.scheduler.features.sync.core.forges import CommitStatus, Outcome, build_request, list_apis
from dray.views import SyncCredentials, SyncSpec


@pytest.mark.parametrize(
    ("url", "places"),
    [
        ("https://github.com/a/b.git", ["api.github.com/repos/a/b"]),
        ("https://corp.ghe.com/a/b/", ["api.corp.ghe.com/repos/a/b"]),
        ("https://gitlab.com/a/b/c.git", ["gitlab.com/api/v4/projects/a%2Fb%2Fc"]),
        (
            "https://[2001:db8::1]:8443/git/a/b",
            [
                "[2001:db8::1]:8443/git/api/v1/repos/a/b",
                "[2001:db8::1]:8443/api/v4/projects/git%2Fa%2Fb",
                "[2001:db8::1]:8443/git/api/v4/projects/a%2Fb",
            ],
        ),
        ("https://git.example.com/b.git", []),
        ("http://git.example.com/a/b.git", []),
        ("git@github.com:a/b.git", []),
    ],
)
def test_a_status_goes_only_to_the_repositorys_server_within_the_apis_limits(url, places):
    """GitHub's API has a name below the repository's."""
    status = CommitStatus("c0ffee", Outcome.SUCCESS, "x" * 200, "https://" + "x" * 250)
    login = SyncCredentials(password="token")
    requests = [build_request(api, "b", SyncSpec(url), login, status) for api in list_apis(url)]
    assert [request.headers["Host"] + request.target for request in requests] == [
        f"{place}/statuses/c0ffee" for place in places
    ]
    for request in requests:
        body = json.loads(request.body)
        assert (len(body["description"]), body.get("target_url")) == (140, None)
