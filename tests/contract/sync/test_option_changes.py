"""A change names single options of a sync or of the ingress, and a scheduler keeps the others."""

import argparse
import dataclasses

import pytest

from dray.cli.commands.sync import add_arguments
from dray.cluster.ingress import ACME_URL, PROXY
from dray.cluster.webhooks import WEBHOOK_SERVICE
from dray.errors import InvalidRequest, PermissionDenied
from dray.scheduler.commands.contents import build_content_reader
from dray.scheduler.features.ingress.certificates import read_eab_key
from dray.scheduler.features.sync.storage import read_credentials
from dray.scheduler.state.core.ingress.routes import ingress_targets
from dray.views import Role, SyncCredentials, SyncSpec, SyncState, User
from tests.contract.sync.rig import compose, sync_rig

pytestmark = pytest.mark.usefixtures("loader_in_thread")
TEAM = User("team", Role.DEPLOYER, ("shop",))


async def change(rig, client=None, user="", **changes):
    """Change the sync; return its record and its credentials."""
    await (client or rig.client).update_sync("shop", changes, user=user)
    record = rig.snapshot.syncs["shop"]
    return record, read_credentials(rig.made.first.sealer, record)


def test_the_command_has_a_flag_for_every_option_and_sends_none_unasked():
    """A default would overwrite the stored value."""
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    args = vars(parser.parse_args(["set", "shop"]))
    fields = (*dataclasses.fields(SyncSpec), *dataclasses.fields(SyncCredentials))
    assert {args[field.name] for field in fields} == {None}


async def test_a_sync_keeps_its_other_options_and_its_login_only_on_the_same_server(remote, https):
    """An empty value clears an option, and an unknown one is refused."""
    url, login = https[0], dataclasses.replace(https[1], webhook_secret="s" * 16)
    async with sync_rig(remote) as rig:
        spec = (await rig.add(compose(1), url, login, profiles=("a",), remove_orphans=True)).spec
        record, credentials = await change(rig, profiles=(), url=f"{url}/")
        assert record.spec == dataclasses.replace(spec, profiles=(), url=f"{url}/")
        assert credentials == login
        assert (await rig.run()).state is SyncState.SYNCED
        for wrong in ({"colour": "red"}, {"branch": ".."}):
            with pytest.raises(InvalidRequest):
                await change(rig, **wrong)
        _, credentials = await change(rig, url=url.replace("localhost", "127.0.0.1"))
        assert credentials == SyncCredentials(webhook_secret=login.webhook_secret)


async def test_nobody_but_an_admin_changes_a_sync_with_anothers_rights_or_login(remote, https):
    """An admin's change leaves the sync its user, and the user its own login."""
    async with sync_rig(remote) as rig, rig.add_user(TEAM) as team:
        await rig.add(compose(1), *https)
        for user in ("", "team"):
            with pytest.raises(PermissionDenied, match="another user"):
                await change(rig, team, user, branch="other")
        await change(rig, user="team")
        with pytest.raises(PermissionDenied, match="credentials"):
            await change(rig, team, url=f"{https[0]}-payroll")
        await team.set_sync("shop", SyncSpec(https[0]), https[1], replace=True)
        assert (await change(rig, interval_s=60.0))[0].user == "team"
        assert (await change(rig, team, branch="other"))[1] == https[1]
        with pytest.raises(PermissionDenied, match="only an admin"):
            await change(rig, team, "root")
        await rig.client.remove_user("team")
        await rig.client.set_user(TEAM)
        with pytest.raises(PermissionDenied, match="was removed"):
            await change(rig, branch="main")


async def test_a_webhook_has_an_open_route_on_its_projects_name_while_it_has_a_secret(remote):
    """The project's own restrictions do not apply to it."""
    route = {"host": "shop.test", "port": 80, "allow": ["192.0.2.0/24"]}
    async with sync_rig(remote) as rig:
        await rig.client.update_ingress({})
        sync = await rig.add(compose(1, **{"x-dray": {"ingress": [route]}}))
        assert (sync.problems, sync.webhook_url) == ((), "")
        for secret, urls in (
            ("s" * 16, ["https://shop.test/.well-known/dray/sync/shop"]),
            ("", []),
        ):
            await change(rig, webhook_secret=secret)
            targets = [t for t in ingress_targets(rig.snapshot) if t.service == WEBHOOK_SERVICE]
            assert [target.route.url for target in targets if not target.route.allow] == urls
            assert (await rig.wait()).webhook_url == "".join(urls)


async def test_the_ingress_keeps_its_other_settings_and_its_binding_only_with_the_same_ca(remote):
    """The binding's key is never returned, and no change restarts a proxy."""
    first = {"image": "caddy:2", "email": "a@example.com", "acme_url": "https://ca.test/dir"}
    first |= {"acme_eab_key_id": "id", "acme_eab_key": "a2V5", "needs_node_label": True}
    async with sync_rig(remote) as rig, rig.add_user(TEAM) as team:
        follower = rig.made.schedulers[1]
        read_secret = build_content_reader(follower.store, follower.sealer)
        settings = (await rig.client.update_ingress(first)).settings
        reply = await rig.client.update_ingress({"has_access_log": True, "email": ""})
        assert reply.settings == dataclasses.replace(settings, has_access_log=True, email="")
        assert not reply.settings.acme_eab_key
        assert await read_eab_key(follower.mirror.snapshot, read_secret) == "a2V5"
        settings = (await rig.client.update_ingress({"acme_url": ""})).settings
        assert (settings.acme_url, settings.acme_eab_key_id) == (ACME_URL, "")
        assert not await read_eab_key(follower.mirror.snapshot, read_secret)
        assert follower.mirror.snapshot.services[PROXY].revision == 1
        with pytest.raises(PermissionDenied):
            await team.update_ingress({"image": "other"})
