"""Implements `Client`, the asyncio client of a cluster's API.

    async with Client([HostPort("10.0.0.1", 7400), HostPort("10.0.0.2", 7400)]) as client:
        reply = await client.list_tasks(project="shop")

There is one method per RPC. Replies are dataclasses from `dray.views`; failures are raised as the
scheduler's `DrayError`. Calls fail over to another scheduler (`channels`). List calls return all
pages, as of one store revision.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from dray import views
from dray.api.v1 import cluster_pb2, node_pb2, spec_pb2, state_pb2, types_pb2
from dray.client.alerts import AlertCalls
from dray.client.controls import ControlCalls
from dray.client.dns import DnsCalls
from dray.client.entry import EntryCalls
from dray.client.git_syncs import GitSyncCalls
from dray.client.images import ImageTagCalls
from dray.client.large import ChunkedProjectCalls, split_into_apply_requests
from dray.client.protection import ProtectionCalls
from dray.client.takeovers import TakeoverCalls
from dray.client.unary import DEFAULT_WRITE, Write
from dray.client.upgrades import UpgradeCalls
from dray.client.volumes import VolumeCalls
from dray.client.waits import WaitCalls
from dray.client.web import WebCalls
from dray.convert import PAGE_ITEMS_MAX, to_proto
from dray.errors import ResourceExhausted
from dray.names import TaskId, id_bytes

if TYPE_CHECKING:
    from dray.model import (
        Availability,
        ConfigSpec,
        EventKind,
        EventLevel,
        ProjectSource,
        ProjectSpec,
        SecretSpec,
        Taint,
    )

_COMPOSE_EXTRA_TIMEOUT_S: Final = 390.0  # to load files and pull images


class Client(
    AlertCalls,
    ControlCalls,
    WaitCalls,
    DnsCalls,
    GitSyncCalls,
    TakeoverCalls,
    VolumeCalls,
    UpgradeCalls,
    WebCalls,
    EntryCalls,
    ProtectionCalls,
    ImageTagCalls,
    ChunkedProjectCalls,
):
    """A client of one cluster.

    Use it from one event loop. Close it with `close`, or use it as a context manager.
    """

    # --- the cluster ---

    async def get_cluster_info(self) -> views.GetClusterInfoResponse:
        """Return the cluster's id, address ranges, limits and versions."""
        return await self._call(cluster_pb2.GetClusterInfoRequest(), views.GetClusterInfoResponse)

    async def update_cluster(
        self,
        write: Write = DEFAULT_WRITE,
        *,
        failover_delay_s: float | None = None,
        protect_labels: Sequence[str] = (),
        unprotect_labels: Sequence[str] = (),
        zone_failover_delay_s: float | None = None,
        ipv6: bool | None = None,
    ) -> views.UpdateClusterResponse:
        """Change cluster-wide settings.

        Args:
            write: Write options.
            failover_delay_s: How long a node must be down before its tasks are replaced; None:
                unchanged.
            protect_labels: Label keys that nodes may not give themselves, with `*` for any text.
            unprotect_labels: Entries to remove from the protected labels.
            zone_failover_delay_s: The failover delay of a zone that is cut off; None: unchanged.
            ipv6: Whether published ports answer on IPv6, and networks with `enable_ipv6` have it;
                None: unchanged.
        """
        request = cluster_pb2.UpdateClusterRequest(
            failover_delay_s=failover_delay_s,
            protect_labels=protect_labels,
            unprotect_labels=unprotect_labels,
            zone_failover_delay_s=zone_failover_delay_s,
            ipv6=ipv6,
        )
        return await self._call_write(request, write, views.UpdateClusterResponse)

    async def get_status(self, *, with_diagnosis: bool = False) -> views.GetStatusResponse:
        """Return the status of the leader, etcd, the nodes and the last scheduling round."""
        request = cluster_pb2.GetStatusRequest(with_diagnosis=with_diagnosis)
        return await self._call(request, views.GetStatusResponse)

    async def rotate_gossip_key(
        self, write: Write = DEFAULT_WRITE
    ) -> views.RotateGossipKeyResponse:
        """Replace the primary gossip encryption key."""
        request = cluster_pb2.RotateGossipKeyRequest()
        return await self._call_write(request, write, views.RotateGossipKeyResponse)

    async def set_network_encryption(
        self,
        write: Write = DEFAULT_WRITE,
        *,
        encrypt: bool = True,
        rotate_key: bool = False,
        force: bool = False,
        plain_zones: Sequence[str] = (),
    ) -> views.SetNetworkEncryptionResponse:
        """Start to change the encryption of container traffic; `get_cluster_info` shows progress.

        Args:
            write: Write options.
            encrypt: Whether to encrypt.
            rotate_key: Replace the keys of an encrypted network.
            force: Do not wait for disconnected nodes. Without `encrypt`, ignore the test too.
            plain_zones: Zones inside which traffic stays plain text. A rotation keeps them.
        """
        request = cluster_pb2.SetNetworkEncryptionRequest(
            is_off=not encrypt, rotate_key=rotate_key, force=force, plain_zones=plain_zones
        )
        return await self._call_write(request, write, views.SetNetworkEncryptionResponse)

    # --- access control ---

    async def join(
        self,
        certificate_request: bytes,
        write: Write = DEFAULT_WRITE,
        *,
        node_id: str = "",
        node_name: str = "",
        previous_certificate: bytes = b"",
        previous_key_signature: bytes = b"",
        cannot_encrypt: bool = False,
    ) -> views.JoinResponse:
        """Join as a node or user, authenticated by a token's certificate (`dray.access`).

        Args:
            certificate_request: PKCS #10, in DER.
            write: Write options.
            node_id: Id of the node; empty for a user.
            node_name: Name of the node; empty for a user.
            previous_certificate: The last certificate of a node that has joined before, PEM.
            previous_key_signature: The request's signature by its key (`dray.access.key_proof`).
            cannot_encrypt: The host lacks WireGuard, so a cluster that encrypts must refuse it.
        """
        request = cluster_pb2.JoinRequest(
            certificate_request=certificate_request,
            node_id=id_bytes(node_id) if node_id else b"",
            node_name=node_name,
            previous_certificate=previous_certificate,
            previous_key_signature=previous_key_signature,
            cannot_encrypt=cannot_encrypt,
        )
        return await self._call_write(request, write, views.JoinResponse)

    async def renew_certificate(self, certificate_request: bytes) -> views.RenewCertificateResponse:
        """Return a new certificate for the client's current identity."""
        request = cluster_pb2.RenewCertificateRequest(certificate_request=certificate_request)
        return await self._call(request, views.RenewCertificateResponse)

    async def create_token(
        self,
        certificate: bytes,
        kind: views.TokenKind,
        write: Write = DEFAULT_WRITE,
        *,
        user: str = "",
        ttl_s: float | None = None,
        uses_max: int | None = None,
        node: str = "",
        is_for_migration: bool = False,
    ) -> views.CreateTokenResponse:
        """Register a join token for nodes or a user.

        Args:
            certificate: Certificate (PEM) of the per-token CA, from `dray.access.token`.
            kind: Who may join with it.
            write: Write options.
            user: For a user token: the existing user that it logs in as.
            ttl_s: The token's TTL, 60 s to 30 d; None: 24 h.
            uses_max: How often the token can be used; None: unlimited for nodes, once for a user.
            node: Admit only this existing node, without its key; by default once.
            is_for_migration: Also admit registered nodes without a recorded key (`dray secure`).
        """
        request = cluster_pb2.CreateTokenRequest(
            certificate=certificate,
            kind=kind.value,  # type: ignore[arg-type]
            user=user,
            ttl_s=ttl_s,
            uses_max=uses_max,
            node=node,
            is_for_migration=is_for_migration,
        )
        return await self._call_write(request, write, views.CreateTokenResponse)

    async def list_tokens(self) -> views.ListTokensResponse:
        """Return the join tokens that are still valid."""
        return await self._call(cluster_pb2.ListTokensRequest(), views.ListTokensResponse)

    async def remove_token(
        self, token_id: str, write: Write = DEFAULT_WRITE
    ) -> views.RemoveTokenResponse:
        """Revoke a join token."""
        request = cluster_pb2.RemoveTokenRequest(token_id=token_id)
        return await self._call_write(request, write, views.RemoveTokenResponse)

    async def create_deploy_key(
        self,
        certificate: bytes,
        user: str,
        write: Write = DEFAULT_WRITE,
        *,
        description: str = "",
        oidc: views.OidcRule | None = None,
    ) -> views.CreateDeployKeyResponse:
        """Register a deploy key; `dray.access.deploy_key` formats its text.

        Args:
            certificate: Certificate (PEM) of the key's own CA, from `dray.access.token`.
            user: The existing user that it logs in as.
            write: Write options.
            description: What the key is for.
            oidc: The CI jobs that may use it; None: anyone who has it.
        """
        request = cluster_pb2.CreateDeployKeyRequest(
            certificate=certificate,
            user=user,
            description=description,
            oidc=to_proto(oidc, cluster_pb2.OidcRule) if oidc else None,
        )
        return await self._call_write(request, write, views.CreateDeployKeyResponse)

    async def list_deploy_keys(self) -> views.ListDeployKeysResponse:
        """Return the deploy keys, with their last use."""
        request = cluster_pb2.ListDeployKeysRequest()
        return await self._call(request, views.ListDeployKeysResponse)

    async def remove_deploy_key(
        self, key_id: str, write: Write = DEFAULT_WRITE
    ) -> views.RemoveDeployKeyResponse:
        """Revoke a deploy key, and the certificates that were obtained with it."""
        request = cluster_pb2.RemoveDeployKeyRequest(key_id=key_id)
        return await self._call_write(request, write, views.RemoveDeployKeyResponse)

    async def exchange_deploy_key(
        self, certificate_request: bytes, oidc_token: str = ""
    ) -> views.ExchangeDeployKeyResponse:
        """Return a certificate for the deploy key that authenticates this client."""
        request = cluster_pb2.ExchangeDeployKeyRequest(
            certificate_request=certificate_request, oidc_token=oidc_token
        )
        return await self._call(request, views.ExchangeDeployKeyResponse)

    async def set_user(
        self, user: views.User, write: Write = DEFAULT_WRITE
    ) -> views.SetUserResponse:
        """Add a user, or change a user's permissions."""
        request = cluster_pb2.SetUserRequest(user=to_proto(user, cluster_pb2.User))
        return await self._call_write(request, write, views.SetUserResponse)

    async def list_users(self) -> views.ListUsersResponse:
        """Return the users, sorted by name; a non-admin sees only their own entry."""
        return await self._call(cluster_pb2.ListUsersRequest(), views.ListUsersResponse)

    async def check_permissions(
        self, methods: Sequence[str], projects: Sequence[str] = ("",)
    ) -> views.CheckPermissionsResponse:
        """Return which of some RPCs the caller may call in each project; "" is no project."""
        request = cluster_pb2.CheckPermissionsRequest(methods=methods, projects=projects)
        return await self._call(request, views.CheckPermissionsResponse)

    async def remove_user(
        self, user: str, write: Write = DEFAULT_WRITE
    ) -> views.RemoveUserResponse:
        """Remove a user, whose certificates are refused from then on."""
        request = cluster_pb2.RemoveUserRequest(user=user)
        return await self._call_write(request, write, views.RemoveUserResponse)

    async def get_authority(self) -> views.GetAuthorityResponse:
        """Return the CAs that the cluster trusts, and who still depends on an older one."""
        return await self._call(cluster_pb2.GetAuthorityRequest(), views.GetAuthorityResponse)

    async def replace_authority(
        self, write: Write = DEFAULT_WRITE
    ) -> views.ReplaceAuthorityResponse:
        """Start signing certificates with a new CA; the older ones stay trusted."""
        request = cluster_pb2.ReplaceAuthorityRequest()
        return await self._call_write(request, write, views.ReplaceAuthorityResponse)

    async def retire_authorities(
        self, write: Write = DEFAULT_WRITE, *, force: bool = False
    ) -> views.RetireAuthoritiesResponse:
        """Stop trusting the older CAs; with `force`, even if nodes still need them."""
        request = cluster_pb2.RetireAuthoritiesRequest(force=force)
        return await self._call_write(request, write, views.RetireAuthoritiesResponse)

    async def get_secrets_keys(self) -> views.GetSecretsKeysResponse:
        """Return the keys that encrypt stored secrets, and the progress of their rotation."""
        return await self._call(cluster_pb2.GetSecretsKeysRequest(), views.GetSecretsKeysResponse)

    async def rotate_secrets_key(
        self, write: Write = DEFAULT_WRITE
    ) -> views.RotateSecretsKeyResponse:
        """Create a new encryption key and re-encrypt all stored secrets with it."""
        request = cluster_pb2.RotateSecretsKeyRequest()
        return await self._call_write(request, write, views.RotateSecretsKeyResponse)

    async def retire_secrets_keys(
        self, write: Write = DEFAULT_WRITE
    ) -> views.RetireSecretsKeysResponse:
        """Delete all encryption keys of secrets except the current one."""
        request = cluster_pb2.RetireSecretsKeysRequest()
        return await self._call_write(request, write, views.RetireSecretsKeysResponse)

    async def get_ingress(self) -> views.GetIngressResponse:
        """Return the ingress routes and the state of their certificates."""
        return await self._call(cluster_pb2.GetIngressRequest(), views.GetIngressResponse)

    async def renew_ingress_certificates(
        self, hosts: Sequence[str], write: Write = DEFAULT_WRITE
    ) -> views.RenewIngressCertificatesResponse:
        """Make the leader order the certificates of up to 50 host names now.

        `get_ingress` shows the outcome once `is_renewal_requested` is false again.
        """
        request = cluster_pb2.RenewIngressCertificatesRequest(hosts=hosts)
        return await self._call_write(request, write, views.RenewIngressCertificatesResponse)

    # --- projects ---

    async def apply_project(
        self,
        project: ProjectSpec,
        write: Write = DEFAULT_WRITE,
        *,
        remove_absent_services: bool = False,
        registry_credentials: Mapping[str, bytes] | None = None,
        force_replace: bool = False,
        is_partial: bool = False,
        removed: Sequence[str] = (),
        relabeled_configs: Sequence[ConfigSpec] = (),
        relabeled_secrets: Sequence[SecretSpec] = (),
        source: ProjectSource | None = None,
        orphans: Sequence[str] = (),
        resolves_directories: bool = False,
        skip_comparison: bool = False,
        updates_users: bool = False,
        stopped_replicas: Mapping[str, int] | None = None,
        reruns_exited: bool = False,
        spares_migrations: bool = False,
    ) -> views.ApplyProjectResponse:
        """Deploy a project, or with `dry_run` return the plan.

        Args:
            project: The desired state, at most 512 MiB with its configs and secrets, and 256 KiB
                per service.
            write: Write options; `if_revision` is the project's.
            remove_absent_services: Remove services that `project` does not have; else they stay.
            registry_credentials: Entries of Docker's `auths` as JSON, by registry; an empty one
                deletes the stored entry.
            force_replace: Replace tasks that have not changed, too.
            is_partial: Change only what `project` names; all else of it stays as it is.
            removed: What is removed: "services.web", or with `is_partial` also "secrets.pw".
            relabeled_configs: With `is_partial`: stored configs that get these labels. A content is
                optional, and refused if it is not the stored one.
            relabeled_secrets: Like `relabeled_configs`, but for secrets.
            source: The files that `project` was loaded from; None: the stored source stays.
            orphans: Deployed services that the files no longer have. No other service may take over
                their volumes while they run.
            resolves_directories: Bind mounts are paths of the nodes, so one may replace the volume
                of a local directory of the same name. `source` implies it.
            skip_comparison: Do not compare the new revisions' requests with the old ones'.
            updates_users: With `is_partial`: also restart the services that mount its contents.
            stopped_replicas: For services without replicas, the number that a start gives them.
            reruns_exited: Run the project's services again that have exited, as `up` does.
            spares_migrations: Refuse to replace a running job that a service waits for.
        """
        requests = split_into_apply_requests(project, registry_credentials or {})
        requests[0].remove_absent_services = remove_absent_services
        requests[0].force_replace = force_replace
        requests[0].is_partial = is_partial
        requests[0].skip_comparison = skip_comparison
        requests[0].updates_users = updates_users
        requests[0].reruns_exited = reruns_exited
        requests[0].spares_migrations = spares_migrations
        for service, number in sorted((stopped_replicas or {}).items()):
            requests[0].stopped.add(service=service, replicas=number)
        requests[0].removed.extend(removed)
        requests[0].orphans.extend(orphans)
        if source is not None:
            requests[0].source.CopyFrom(to_proto(source, spec_pb2.ProjectSource))
        requests[0].resolves_directories = resolves_directories or source is not None
        for config in relabeled_configs:
            requests[0].relabeled_configs.append(to_proto(config, spec_pb2.ConfigSpec))
        for secret in relabeled_secrets:
            requests[0].relabeled_secrets.append(to_proto(secret, spec_pb2.SecretSpec))
        return await self._apply_project(requests, write)

    async def apply_compose(
        self,
        files: Mapping[str, str | bytes] | Sequence[views.ProjectFile],
        write: Write = DEFAULT_WRITE,
        *,
        project: str = "",
        compose_files: Sequence[str] = (),
        project_directory: str = "",
        env_files: Sequence[str] = (),
        profiles: Sequence[str] = (),
        variables: Mapping[str, str] | None = None,
        allow_ignored: bool = False,
        pull: str = "",
        remove_absent_services: bool = False,
        force_replace: bool = False,
        registry_credentials: Mapping[str, bytes] | None = None,
    ) -> views.ApplyComposeResponse:
        """Deploy Compose files from memory, which the scheduler loads; does not wait.

        Args:
            files: The Compose files and all that they refer to, by relative path; 4 MB in all.
            write: Write options; `if_revision` is the project's.
            project: The project's name; empty: what the files say.
            compose_files: The paths to merge; empty: `compose.yaml` and its override file.
            project_directory: The base of relative paths; empty: the first Compose file's.
            env_files: Paths to read instead of `.env`.
            profiles: The active profiles.
            variables: For interpolation, in place of the environment.
            allow_ignored: Accept keys that have no effect in a cluster.
            pull: "always" or "missing", instead of each service's `pull_policy`.
            remove_absent_services: Remove services that the files do not have.
            force_replace: Replace tasks that have not changed, too.
            registry_credentials: As for `apply_project`.

        Raises:
            InvalidCompose: The files have errors; `context` has the first one's `file` and `line`.
        """
        if isinstance(files, Mapping):
            files = [
                views.ProjectFile(path, content.encode() if isinstance(content, str) else content)
                for path, content in sorted(files.items())
            ]
        request = cluster_pb2.ApplyComposeRequest(
            files=[to_proto(file, cluster_pb2.ProjectFile) for file in files],
            project=project,
            compose_files=compose_files,
            project_directory=project_directory,
            env_files=env_files,
            profiles=profiles,
            allow_ignored=allow_ignored,
            pull=pull,
            remove_absent_services=remove_absent_services,
            force_replace=force_replace,
        )
        for key, value in sorted((variables or {}).items()):
            request.variables.add(key=key, value=value)
        for registry, auth in sorted((registry_credentials or {}).items()):
            request.registry_credentials.add(registry=registry, auth=auth)
        return await self._call_write(
            request, write, views.ApplyComposeResponse, extra_s=_COMPOSE_EXTRA_TIMEOUT_S
        )

    async def get_project(
        self, project: str, *, with_environment: bool = True, with_secret_times: bool = False
    ) -> views.GetProjectResponse:
        """Return one project with its spec; the contents of secrets are omitted.

        Args:
            project: The project's name.
            with_environment: With the environments of its services: most of a large project.
            with_secret_times: With the time when each secret last changed. They are missing for
                a project that exceeds one message.
        """
        request = cluster_pb2.GetProjectRequest(
            project=project,
            without_environment=not with_environment,
            with_secret_times=with_secret_times,
        )
        try:
            return await self._call(request, views.GetProjectResponse)
        except ResourceExhausted:  # too large for one message
            return await self._get_project_in_chunks(project, with_environment=with_environment)

    async def get_config(self, project: str, config: str) -> views.GetConfigResponse:
        """Return the content of a config, by its key in the project that defines it."""
        request = cluster_pb2.GetConfigRequest(project=project, config=config)
        return await self._call(request, views.GetConfigResponse)

    async def list_projects(self) -> views.ListProjectsResponse:
        """Return all projects by name."""
        request = cluster_pb2.ListProjectsRequest()
        return await self._list_with_retries(request, views.ListProjectsResponse, "projects")

    async def remove_project(
        self,
        project: str,
        write: Write = DEFAULT_WRITE,
        *,
        remove_volumes: bool = False,
        keep_volumes: Sequence[str] = (),
    ) -> views.RemoveProjectResponse:
        """Stop and remove a project; with `remove_volumes`, its data too.

        `keep_volumes` has the keys of volumes that stay.
        """
        request = cluster_pb2.RemoveProjectRequest(
            project=project,
            remove_volumes=remove_volumes and not keep_volumes,
            remove_volumes_except=keep_volumes if remove_volumes else (),
        )
        return await self._call_write(request, write, views.RemoveProjectResponse)

    async def tear_down_project(
        self, project: str, selection: views.ServiceSelection, write: Write = DEFAULT_WRITE
    ) -> views.TearDownProjectResponse:
        """Remove a project with the volumes that its selected services use."""
        request = cluster_pb2.TearDownProjectRequest(
            project=project, selection=to_proto(selection, cluster_pb2.ServiceSelection)
        )
        return await self._call_write(request, write, views.TearDownProjectResponse)

    # --- services ---

    async def get_service(
        self, project: str, service: str, revision: int | None = None
    ) -> views.GetServiceResponse:
        """Return one service with its newest revision, or an older one."""
        request = cluster_pb2.GetServiceRequest(project=project, service=service, revision=revision)
        return await self._call(request, views.GetServiceResponse)

    async def list_services(self, project: str = "") -> views.ListServicesResponse:
        """Return services by project and name; empty: of all projects."""
        request = cluster_pb2.ListServicesRequest(project=project)
        return await self._list_with_retries(request, views.ListServicesResponse, "services")

    async def set_secret(
        self, project: str, key: str, content: bytes, write: Write = DEFAULT_WRITE
    ) -> views.SetSecretResponse:
        """Store the value of a project's secret, and update the services that use it."""
        request = cluster_pb2.SetSecretRequest(project=project, key=key, content=content)
        return await self._call_write(request, write, views.SetSecretResponse)

    async def list_secrets(
        self, project: str = "", *, git_remotes: Sequence[str] = ()
    ) -> views.ListSecretsResponse:
        """Return the secrets that have a value, also those that are kept after a removal.

        `git_remotes` leaves out the kept secrets of other repositories.
        """
        request = cluster_pb2.ListSecretsRequest(project=project, git_remotes=git_remotes)
        return await self._call(request, views.ListSecretsResponse)

    async def remove_kept_secret(
        self, project: str, key: str, write: Write = DEFAULT_WRITE
    ) -> views.RemoveKeptSecretResponse:
        """Delete a secret that is kept although its project no longer has it."""
        request = cluster_pb2.RemoveKeptSecretRequest(project=project, key=key)
        return await self._call_write(request, write, views.RemoveKeptSecretResponse)

    async def run_service(
        self,
        project: str,
        service: str,
        options: views.RunOptions | None = None,
        write: Write = DEFAULT_WRITE,
        *,
        resolves_directories: bool = False,
    ) -> views.RunServiceResponse:
        """Run a job now, or a one-off command in a new container of a service.

        `resolves_directories` is that of `apply_project`, for `options.spec`.
        """
        if options is not None and options.spec is not None:
            # A run's mounts must not decide where later deployments put the same paths.
            spec = dataclasses.replace(options.spec, local_paths=())
            options = dataclasses.replace(options, spec=spec)
        request = cluster_pb2.RunServiceRequest(
            project=project,
            service=service,
            options=to_proto(options or views.RunOptions(), cluster_pb2.RunOptions),
            resolves_directories=resolves_directories,
        )
        return await self._call_write(request, write, views.RunServiceResponse)

    async def stop_run(
        self, project: str, run: str, write: Write = DEFAULT_WRITE
    ) -> views.StopRunResponse:
        """Stop a run; `run` is its name, such as "backup-run-17"."""
        request = cluster_pb2.StopRunRequest(project=project, run=run)
        return await self._call_write(request, write, views.StopRunResponse)

    async def list_jobs(
        self, project: str = "", services: Sequence[str] = ()
    ) -> views.ListJobsResponse:
        """Return jobs with their next and last runs; empty filters mean all."""
        request = cluster_pb2.ListJobsRequest(project=project, services=services)
        return await self._list_with_retries(request, views.ListJobsResponse, "jobs")

    async def list_releases(self, project: str) -> views.ListReleasesResponse:
        """Return the kept releases of a project, newest first."""
        request = cluster_pb2.ListReleasesRequest(project=project)
        return await self._list_with_retries(request, views.ListReleasesResponse, "releases")

    async def list_revisions(
        self, project: str, service: str, *, with_image_check: bool = False
    ) -> views.ListRevisionsResponse:
        """Return the revision history of a service, newest first."""
        request = cluster_pb2.ListRevisionsRequest(
            project=project, service=service, with_image_check=with_image_check
        )
        return await self._list_with_retries(request, views.ListRevisionsResponse, "revisions")

    async def diff_revisions(
        self,
        project: str,
        service: str,
        from_revision: int | None = None,
        to_revision: int | None = None,
    ) -> views.DiffRevisionsResponse:
        """Compare two revisions; by default the newest and the one before."""
        request = cluster_pb2.DiffRevisionsRequest(
            project=project,
            service=service,
            from_revision=from_revision,
            to_revision=to_revision,
        )
        return await self._call(request, views.DiffRevisionsResponse)

    async def revert_service(
        self,
        project: str,
        service: str,
        to_revision: int | None = None,
        write: Write = DEFAULT_WRITE,
    ) -> views.RevertServiceResponse:
        """Roll a service back: create a new revision with the spec of an older one.

        Without a number it is the last one that served and was not reverted. The replicas stay.
        `write.if_revision` is the service's revision number.
        """
        request = cluster_pb2.RevertServiceRequest(
            project=project, service=service, to_revision=to_revision
        )
        return await self._call_write(request, write, views.RevertServiceResponse)

    async def revert_project(
        self, project: str, write: Write = DEFAULT_WRITE, *, to_release: int | None = None
    ) -> views.RevertProjectResponse:
        """Return a project to a release, or to the last good one; secrets and replicas stay."""
        if to_release:  # a scheduler without releases fails here; it would ignore the number
            await self.list_releases(project)
        request = cluster_pb2.RevertProjectRequest(project=project, to_release=to_release or 0)
        return await self._call_write(request, write, views.RevertProjectResponse)

    async def promote_service(
        self, project: str, service: str, write: Write = DEFAULT_WRITE
    ) -> views.PromoteServiceResponse:
        """Promote a canary update, or switch the traffic of a blue-green one.

        `write.if_revision` is the service's revision number.
        """
        request = cluster_pb2.PromoteServiceRequest(project=project, service=service)
        return await self._call_write(request, write, views.PromoteServiceResponse)

    async def explain_service(
        self, project: str, service: str, log_lines_max: int | None = None
    ) -> views.ExplainServiceResponse:
        """Explain why a service is not in its desired state."""
        request = cluster_pb2.ExplainServiceRequest(
            project=project, service=service, log_lines_max=log_lines_max
        )
        return await self._call(request, views.ExplainServiceResponse)

    # --- tasks ---

    async def get_task(
        self, task_id: TaskId, *, with_image_config: bool = False
    ) -> views.GetTaskResponse:
        """Return one task, and on request the exposed ports and labels of its image."""
        request = cluster_pb2.GetTaskRequest(
            task_id=id_bytes(task_id), with_image_config=with_image_config
        )
        return await self._call(request, views.GetTaskResponse)

    async def list_tasks(
        self,
        project: str = "",
        services: Sequence[str] = (),
        *,
        node: str = "",
        with_ended: bool = False,
        with_usage: bool = False,
        with_history: bool = False,
    ) -> views.ListTasksResponse:
        """Return tasks by slot, with slots that have none yet; empty filters mean all.

        `with_history` adds replaced tasks and earlier containers, marked `is_replaced`.
        """
        request = cluster_pb2.ListTasksRequest(
            project=project,
            services=services,
            node=node,
            with_ended=with_ended,
            with_usage=with_usage,
            with_history=with_history,
        )
        return await self._list_with_retries(request, views.ListTasksResponse, "tasks")

    # --- nodes ---

    async def get_node(self, node: str) -> views.GetNodeResponse:
        """Return one node, by its name or id."""
        return await self._call(cluster_pb2.GetNodeRequest(node=node), views.GetNodeResponse)

    async def list_nodes(self) -> views.ListNodesResponse:
        """Return all nodes by name."""
        request = cluster_pb2.ListNodesRequest()
        return await self._list_with_retries(request, views.ListNodesResponse, "nodes")

    async def update_node(
        self,
        node: str,
        write: Write = DEFAULT_WRITE,
        *,
        labels: Mapping[str, str] | None = None,
        labels_removed: Sequence[str] = (),
        taints: Sequence[Taint] = (),
        taints_removed: Sequence[str] = (),
        availability: Availability | None = None,
        force: bool = False,
    ) -> views.UpdateNodeResponse:
        """Change a node's labels, taints or availability; other values stay.

        Args:
            force: Drain it even if a global service then loses the database in its container.
        """
        request = cluster_pb2.UpdateNodeRequest(
            node=node,
            labels_removed=labels_removed,
            taints=[to_proto(taint, state_pb2.Taint) for taint in taints],
            taints_removed=taints_removed,
            force=force,
        )
        for key, value in sorted((labels or {}).items()):
            request.labels.add(key=key, value=value)
        if availability is not None:
            request.availability = state_pb2.Availability.ValueType(availability.value)
        return await self._call_write(request, write, views.UpdateNodeResponse)

    async def move_volume(
        self, project: str, volume: str, node: str, write: Write = DEFAULT_WRITE
    ) -> views.MoveVolumeResponse:
        """Record that a volume, by its Docker name, is now on another node."""
        request = cluster_pb2.MoveVolumeRequest(project=project, volume=volume, node=node)
        return await self._call_write(request, write, views.MoveVolumeResponse)

    async def recover_volume(
        self, project: str, volume: str, write: Write = DEFAULT_WRITE, *, node: str = ""
    ) -> views.RecoverVolumeResponse:
        """Give up the lost copy of a volume, or make the copy on `node` the current one."""
        request = cluster_pb2.RecoverVolumeRequest(project=project, volume=volume, node=node)
        return await self._call_write(request, write, views.RecoverVolumeResponse)

    async def remove_node(
        self,
        node: str,
        write: Write = DEFAULT_WRITE,
        *,
        force: bool = False,
        keep_data: bool = False,
        assume_drain: bool = False,
    ) -> views.RemoveNodeResponse:
        """Remove a node permanently; with `force`, even if it is ready or has tasks or data.

        Args:
            keep_data: Despite `force`, refuse if the cluster would lose data.
            assume_drain: In a dry run, do not count the volumes that a drain moves.
        """
        request = cluster_pb2.RemoveNodeRequest(
            node=node, force=force, keep_data=keep_data, assume_drain=assume_drain
        )
        return await self._call_write(request, write, views.RemoveNodeResponse)

    async def remove_orphans(
        self, node: str = "", task_ids: Sequence[TaskId] = (), write: Write = DEFAULT_WRITE
    ) -> views.RemoveOrphansResponse:
        """Remove orphaned containers, which belong to no assignment."""
        ids = [id_bytes(task_id) for task_id in task_ids]
        request = cluster_pb2.RemoveOrphansRequest(node=node, task_ids=ids)
        return await self._call_write(request, write, views.RemoveOrphansResponse)

    async def list_members(self, node: str) -> views.ListMembersResponse:
        """Return the gossip members as one node sees them."""
        request = cluster_pb2.ListMembersRequest(node=node)
        return await self._call(request, views.ListMembersResponse)

    async def plan_rebalance(
        self, goal: views.RebalanceGoal, moves_max: int | None = None
    ) -> views.PlanRebalanceResponse:
        """Return the task moves that would balance the nodes or empty some. Changes nothing."""
        request = cluster_pb2.PlanRebalanceRequest(
            goal=cluster_pb2.RebalanceGoal.ValueType(goal.value), moves_max=moves_max
        )
        return await self._call(request, views.PlanRebalanceResponse)

    async def get_rebalancing(self) -> views.GetRebalancingResponse:
        """Return the automatic rebalancing settings and the progress of the last moves."""
        return await self._call(cluster_pb2.GetRebalancingRequest(), views.GetRebalancingResponse)

    async def update_rebalancing(
        self,
        write: Write = DEFAULT_WRITE,
        *,
        settings: views.RebalanceSettings | None = None,
        start: views.RebalanceGoal | None = None,
        moves_max: int | None = None,
        stop: bool = False,
    ) -> views.UpdateRebalancingResponse:
        """Start or stop rebalancing, or configure automatic rebalancing.

        Args:
            write: Write options.
            settings: Automatic rebalancing settings; None: unchanged.
            start: Start moves towards this goal; `plan_rebalance` shows which.
            moves_max: Maximum number of moves; None: 100.
            stop: Begin no further moves.
        """
        request = cluster_pb2.UpdateRebalancingRequest(moves_max=moves_max, stop=stop)
        if settings is not None:
            request.settings.CopyFrom(to_proto(settings, cluster_pb2.RebalanceSettings))
        if start is not None:
            request.start = cluster_pb2.RebalanceGoal.ValueType(start.value)
        return await self._call_write(request, write, views.UpdateRebalancingResponse)

    # --- events, usage and DNS ---

    async def list_events(
        self,
        *,
        project: str = "",
        service: str = "",
        node: str = "",
        kinds: Sequence[EventKind] = (),
        level_min: EventLevel | None = None,
        since_unix_s: float | None = None,
        until_unix_s: float | None = None,
        items_max: int = PAGE_ITEMS_MAX,
    ) -> views.ListEventsResponse:
        """Return the newest events that match, newest first, at most one page of them.

        Args:
            project: Events of this project; empty: of all of them, as with those that follow.
            service: Only events of this service.
            node: Only events of this node.
            kinds: Only events of these kinds.
            level_min: No less serious than this; None: any.
            since_unix_s: No older than this.
            until_unix_s: No newer than this.
            items_max: The maximum number of events.
        """
        request = cluster_pb2.ListEventsRequest(
            page=types_pb2.PageRequest(items_max=items_max),
            project=project,
            service=service,
            node=node,
            kinds=[state_pb2.EventKind.ValueType(kind.value) for kind in kinds],
            since_unix_s=since_unix_s,
            until_unix_s=until_unix_s,
        )
        if level_min is not None:
            request.level_min = state_pb2.EventLevel.ValueType(level_min.value)
        return await self._call(request, views.ListEventsResponse)

    async def get_metrics(
        self,
        project: str = "",
        service: str = "",
        *,
        route: str = "",
        node: str = "",
        since_unix_s: float = 0.0,
        until_unix_s: float = 0.0,
        points_max: int = 0,
        with_parts: bool = False,
    ) -> views.GetMetricsResponse:
        """Return the recorded metrics of a project, service, route or node, with their marks."""
        request = cluster_pb2.GetMetricsRequest(
            project=project,
            service=service,
            route=route,
            node=node,
            since_unix_s=since_unix_s,
            until_unix_s=until_unix_s,
            points_max=points_max,
            with_parts=with_parts,
        )
        return await self._call(request, views.GetMetricsResponse)

    async def explain_dns(self, query: views.DnsQuery, node: str = "") -> views.ExplainDnsResponse:
        """Return what a node's DNS answers for a name, and why; empty: any ready node."""
        request = cluster_pb2.ExplainDnsRequest(node=node)
        request.query.CopyFrom(to_proto(query, node_pb2.DnsQuery))
        return await self._call(request, views.ExplainDnsResponse)
