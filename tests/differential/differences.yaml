# Where dray deliberately differs from `docker compose`. The manual's table is generated from this.
# `compose`, `dray` and `reason` are short Markdown; `says` is a pattern for dray's message.
# `scope` is `own` if `dray compose` behaves as Compose does, `commands` if it differs too, and
# otherwise `files`.

# --- up, wait ---

up-does-not-attach:
  scope: own
  compose: "`up` follows the logs until Ctrl-C, which stops the containers, and ignores their failures"
  dray: returns when the services run or have completed, unless [a flag follows the logs](#running-in-the-foreground); a failed container makes it fail
  reason: a deployment outlives its terminal, and its result must be known
  says: dray logs -f|has failed

detach-returns-at-once:
  scope: own
  compose: "`up -d` returns when the containers have started"
  dray: returns when the cluster has accepted the project; `--wait` waits
  reason: a rolling update can take minutes, and continues without the command
  says: did not wait

usage-errors-are-2:
  scope: own
  compose: exits with 1 for an unknown flag, or an unknown service in `up`; stops or removes an unknown project with 0
  dray: exits with 2; with 1 for an unknown project that `-p` names
  reason: scripts tell a mistyped command from a failed deployment, and from success
  says: there is no (service|project)

up-waits-until-its-timeout:
  scope: own
  compose: "`up --wait` fails with 1 as soon as a container is unhealthy"
  dray: waits until `--timeout` or `--wait-timeout`, then exits with 4
  reason: the container may recover
  says: not done after

job-container-is-removed:
  compose: keeps the exited container of a job, or of a service that others wait for to complete
  dray: removes it, and keeps its exit code and logs
  reason: the result must outlive the node
  says: containers are removed when they end

completed-job-does-not-abort:
  scope: commands
  compose: "`--abort-on-container-exit` and `--exit-code-from` also abort when a migration succeeds"
  dray: goes on after a job that other services wait for
  reason: the tests have yet to run
  says: the others go on

only-finished-work-succeeds:
  scope: commands
  compose: "`--exit-code-from`, `wait` and `run` return a stopped container's own code, even 0"
  dray: returns 143 for a stopped container (`run` only in place of 0)
  reason: interrupted or failed tests must not pass
  says: which counts as exit code

other-files-need-a-name:
  scope: commands
  compose: "`up` replaces services with whichever files it is given"
  dray: "[asks, or refuses](../guides/staging-and-production.md#deploying-to-the-wrong-project), if their deployed files are left out and only the directory names the project"
  reason: a forgotten `-f prod.yaml` must not replace production
  says: only the directory says

running-migration-is-awaited:
  scope: commands
  compose: "`up` stops a running migration that has changed"
  dray: waits for its end, and then runs the new one
  reason: half a migration damages data
  says: waiting

failed-update-is-rolled-back:
  scope: commands
  compose: replaces or restarts all containers of a service at once, and leaves failed ones
  dray: "[takes them in turn](../concepts/rolling-updates.md); after a failed update it rolls back and fails (`dray up` with 3)"
  reason: the service stays available
  says: rolled back


# --- run ---

run-start-failure-is-125:
  scope: own
  compose: "`run` exits with 1 if the container cannot start"
  dray: exits with 125
  reason: scripts tell it from a failure of the command
  says: did not start

run-input-is-not-cut:
  scope: commands
  compose: "`run` passes on the end of piped input that a signal has cut off"
  dray: stops the container with its input still open; `exec` behaves as in Compose
  reason: "`psql --single-transaction` would commit half a dump"
  says: input was cut off

run-is-no-replica:
  scope: commands
  compose: a run has its service's labels and health check
  dray: has neither, and says so with `-d`, ports or aliases
  reason: proxies would send it the service's requests, and a failing check would stop it
  says: neither the labels nor the health check

run-path-is-on-this-host:
  scope: commands
  compose: "`run -v ./out:/out` always works, as does a run of a service that mounts a path of the host"
  dray: fails if the run cannot start on this host, for example because its volume is elsewhere
  reason: the files would be written on another node
  says: mounts a path of this host

run-tty-needs-no-terminal:
  scope: commands
  compose: "`run -t` fails if the input is not a terminal"
  dray: warns, and runs without a terminal
  reason: the same command works in a shell and in CI
  says: -t has no effect

run-keeps-replicas:
  scope: commands
  compose: "`run` scales its dependencies back to the file's number of replicas"
  dray: keeps the deployed number
  reason: a one-off command must not stop healthy containers
  says: keeps its number of replicas

run-keeps-other-deployment:
  scope: commands
  compose: "`run` recreates changed dependencies, and applies the default files, whichever files `up` was given"
  dray: warns, and keeps deployed dependencies; from another repository or directory, it runs the deployed service, unless `-f` is given
  reason: a development file must not replace a production database
  says: as deployed


# --- down, stop, start, restart, scale ---

renamed-network-replaces-containers:
  compose: restarts the containers of a renamed network, and on Docker 20.10 loses their service names
  dray: replaces them, and the names resolve
  reason: every change is a rolling update
  says: 'replaced .*\n +networks\.\S+\.name'
scale-spares-running-services:
  scope: commands
  compose: "`scale` also applies the file to the containers that run"
  dray: applies it only to stopped and new services, without a message; `up --scale` does both
  reason: an unfinished edit must not replace healthy containers
  says: ""
container-name-is-shared:
  compose: refuses several replicas with a `container_name`
  dray: warns, and makes it a DNS name of the service
  reason: Swarm stacks have both
  says: share its container_name
failed-hook-stops-the-container:
  compose: leaves the container running after a failed `post_start` or `pre_stop`
  dray: fails too, and stops the container
  reason: hooks also run in drains and failovers, where no user can step in
  says: (post_start|pre_stop) `.*` failed
pre-stop-always-runs:
  compose: skips `pre_stop` when it recreates a container or scales down
  dray: runs it before every planned stop
  reason: a rolling update must hand over the work
  says: pre_stop also runs
anonymous-volumes-survive-down:
  scope: commands
  compose: "`up` after `down` creates new anonymous volumes"
  dray: "[reuses those that a container has written to](../guides/volumes.md#anonymous-volumes)"
  reason: a database without a named volume would start empty
  says: reuses the anonymous volumes
replicas-imply-restart:
  compose: never restarts a service without `restart`
  dray: "[keeps one running](#defaults) that states `deploy.replicas` or `deploy.mode`"
  reason: it asks for a number of running replicas
  says: always restart, as in Swarm
timeout-limits-the-wait:
  scope: own
  compose: "`--timeout` is the long form of `-t`"
  dray: "`--timeout` limits how long the command waits; `-t` works as in Compose"
  reason: it means the same in every command that waits
  says: --timeout only limits


# --- other commands, flags and variables ---

listings-describe-the-cluster:
  scope: own
  compose: "`ps`, `images` and `top` list one project's containers, images and processes"
  dray: lists the cluster's tasks, images and resource usage, with its own columns and JSON keys (also in `ls`); replicas are named `web.1`
  reason: they describe several nodes
  says: unlike `docker compose`

events-end:
  scope: own
  compose: "`events` streams the engine's events"
  dray: lists the cluster's past events, and streams with `--follow`
  reason: the cluster stores its events, which explain a past failure
  says: --follow waits

logs-outlive-containers:
  scope: own
  compose: "`logs` loses the lines of a replaced container"
  dray: shows them too
  reason: they explain a rollback or a failover
  says: includes replaced containers

logs-outlast-a-stop:
  scope: own
  compose: "`logs -f` ends when the services are stopped"
  dray: goes on if `-p`, `$COMPOSE_PROJECT_NAME` or `PROJECT/SERVICE` names the project
  reason: a log shipper must outlast a stop
  says: following until they start again

config-orders-keys-differently:
  compose: "`config` prints the keys within a service in an order of its own, and indents lists"
  dray: prints most in alphabetical order and lists unindented, without a message
  reason: the layout has no meaning in YAML
  says: ""

faults-are-not-copied:
  compose: "`port` prints `invalid IP:0` for a port that is only exposed; on Docker 20.10, `mac_address` is ignored"
  dray: fails with "not published"; sets the address, without a message
  reason: that is what the file says
  says: ""

names-keep-their-hyphens:
  compose: with `--compatibility` or `COMPOSE_COMPATIBILITY`, names a container `shop_web_1`
  dray: names it `shop-web-1`, and [warns about the variable](#compose-variables)
  reason: a container's name must not depend on who deploys it; `container_name` chooses another
  says: "COMPOSE_COMPATIBILITY: has no effect"

create-makes-no-container:
  scope: commands
  compose: "`create` and `up --no-start` make all containers, and leave a changed service stopped"
  dray: makes those of jobs, global services, and replicas with a shared namespace or data of their own at their start; updates services that run
  reason: their nodes depend on what runs then, and a healthy service is not stopped
  says: created at their first start

scaling-up-updates:
  scope: commands
  compose: "`up --no-recreate --scale web=2` starts a changed service beside its old container"
  dray: also replaces the old container, in a rolling update
  reason: a service has one definition, and scripts use these flags to deploy without downtime
  says: replaced

kept-volume-fails-down:
  scope: commands
  compose: "`down -v` keeps a volume that you have created with `docker`, and succeeds"
  dray: keeps it too, but `dray compose down` fails; `dray volume rm` removes it
  reason: a script would go on as if the project were empty
  says: did not create its data

ls-has-relative-paths:
  scope: commands
  compose: "`ls` has the absolute paths of the Compose files"
  dray: has them relative to the project directory, except through the plugin of an import
  reason: a project can be deployed from any checkout, on any computer
  says: ""


# --- names, and what a container sees ---

service-name-is-a-vip:
  compose: resolves a service's name to the addresses of its running containers
  dray: resolves it to [one virtual IP](../concepts/networking.md#names), and `tasks.NAME` to the containers
  reason: a client that resolved the name once keeps working across updates
  says: resolves to one virtual IP

names-are-in-a-cluster-zone:
  compose: reverse lookups give `shop-web-1.shop_default`; only the host's domains are searched
  dray: gives `1.web.shop.dray.internal`, and searches `dray.internal` first, without a message
  reason: these names are unique in the cluster
  says: ""

hostname-is-the-replica:
  compose: "without `hostname`, a container's host name is its short id"
  dray: it is `web-1`, which peers resolve too, without a message
  reason: it outlasts a replacement
  says: ""

containers-have-dray-variables:
  compose: adds no variables of its own
  dray: adds `DRAY_SERVICE`, `DRAY_SLOT` and other `DRAY_*` variables, without a message
  reason: replicas learn their identity from them
  says: ""

no-compose-labels:
  compose: labels containers with `com.docker.compose.*`
  dray: sets `dray.project`, `dray.service` and `dray.slot`, and Compose's only [on the server of an import](#compose-on-an-imported-server); warns if a service or its configs mention Compose's
  reason: on other nodes, the `down` of a Compose before 2.16 would remove the containers
  says: labels, which dray does not set

inline-configs-are-read-only:
  compose: copies a config or secret with `content` or `environment` into the container, which can edit it
  dray: mounts it read-only, and warns if its `mode` allows writing
  reason: an edit would be lost at the next start
  says: is mounted read-only

changed-content-replaces-containers:
  compose: keeps a container, and its old file, when the `content` or `environment` of a config or secret changes
  dray: replaces it
  reason: a changed file must take effect
  says: 'replaced .*\n +(configs|secrets)'

client-proxies-are-not-passed:
  compose: passes the `proxies` of Docker's `config.json` to containers as variables
  dray: warns; set them under `environment`
  reason: containers would be replaced whenever another user deploys
  says: do not get the proxies


# --- files on other nodes ---

local-files-are-copied:
  compose: mounts a local file, so containers see an edit at once
  dray: "[sends it](../guides/local-directories.md#which-paths-are-local) with each `up`, unless it is a node's own. A read-only mount, or the configuration file of several replicas, becomes a copy, and an edit replaces the containers. A writable one usually becomes a volume, so what containers write stays in the cluster"
  reason: other nodes do not have the file
  says: copied to the containers
