"""Scenarios with stacks, secrets, configs, networks and nodes."""

from tests.upstream.swarm.scenario_shell import Shell

STACK = """
version: "3.8"
services:
  web:
    image: dray-test/web:1
    environment: {VERSION: "${VERSION:-1}", PRICE: "$$5"}
    configs: [{source: page, target: /www/page}]
    deploy: {update_config: {monitor: 1s}, labels: {tier: front}}
  client:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    secrets: [password]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.role == manager]}}
configs: {page: {file: ./page}}
secrets: {password: {file: ./password}}
volumes: {data: {}}
"""
SMALL_STACK = """
version: "3.8"
services:
  a: {image: dray-test/busybox:1, deploy: {replicas: 0}, depends_on: [%s]}
  %s
"""
JOB_STACK = """
version: "3.8"
services:
  once:
    image: dray-test/busybox:1
    command: [echo, done]
    deploy: {mode: replicated-job, restart_policy: {condition: on-failure}}
  everywhere:
    image: dray-test/busybox:1
    command: [echo, done]
    deploy: {mode: global-job, restart_policy: {condition: on-failure}}
"""
STACK_SERVICES = "docker stack services --format '{{.Name}} {{.Replicas}}' $N"


def stack(shell: Shell) -> None:
    """Deploy a stack, deploy it unchanged and changed, and remove it."""
    for name, text in (("stack.yml", STACK), ("page", "hello\n"), ("password", "pa$$\n")):
        shell.write(name, text)
    deploy = "$DEPLOY $N 2>&1 | sort"
    shell.run(deploy)
    shell.until(STACK_SERVICES, "$N_client 1/1", "$N_web 1/1")
    shell.run("docker stack ls --format '{{.Name}} {{.Services}}' | grep $N")
    shell.run("docker stack ps --format '{{.Name}} {{.Image}} {{.DesiredState}}' $N")
    shell.json("field .Spec ${N}_web")
    shell.json("field .Spec ${N}_client")
    shell.until("docker exec $(container ${N}_client) nslookup tasks.web | grep -c ^Name", "1")
    shell.run("docker exec $(container ${N}_client) cat /run/secrets/password")
    shell.run("docker volume ls -q -f label=com.docker.stack.namespace=$N")
    shell.run(f"docker stack ps -q $N >before; {deploy}; docker stack ps -q $N | cmp - before")
    shell.run(f"VERSION=2 {deploy}")
    shell.until("field .UpdateStatus.State ${N}_web", '"completed"')
    shell.run("states ${N}_web; states ${N}_client")
    shell.run("docker stack rm $N | sort")
    shell.until("docker stack ls | grep -c $N", "0")
    shell.until("(docker network ls; docker secret ls; docker config ls) | grep -c $N", "0")
    shell.fails("docker stack ps $N", "othing found in stack")


def stack_with_a_changed_config(shell: Shell) -> None:
    """Deploy a stack again after its config file has changed."""
    service = "a: {image: dray-test/busybox:1, deploy: {replicas: 0}, configs: [page]}"
    shell.write(
        "stack.yml",
        f'version: "3.8"\nservices: {{{service}}}\nconfigs: {{page: {{file: ./page}}}}',
    )
    shell.run("echo one >page; $DEPLOY $N 2>/dev/null")
    shell.fails("echo two >page; $DEPLOY $N", "only updates to Labels", differs="changed config")


def stack_dependencies(shell: Shell) -> None:
    """`depends_on` may form a cycle or name a foreign service, and `--prune` removes services."""
    other = "b: {image: dray-test/busybox:1, deploy: {replicas: 0}, depends_on: [a]}"
    shell.write("stack.yml", SMALL_STACK % ("b", other))
    shell.run(f"$DEPLOY $N 2>/dev/null | sort; {STACK_SERVICES}")
    shell.write("stack.yml", SMALL_STACK % ("elsewhere", ""))
    shell.run(f"$DEPLOY --prune $N 2>/dev/null | sort; {STACK_SERVICES}")
    shell.run("docker service rm ${N}_a")
    shell.run("docker network ls -f name=$N --format '{{.Name}}'", differs="last service")


def stack_of_jobs(shell: Shell) -> None:
    """`stack deploy --detach=false` returns when the stack's jobs are complete."""
    shell.write("stack.yml", JOB_STACK)
    shell.run("$DEPLOY --detach=false -q $N | sort")
    shell.run(STACK_SERVICES)
    shell.run("docker service logs --raw ${N}_once")


def secrets(shell: Shell) -> None:
    """Create, use, relabel, rotate and remove secrets."""
    _manage_files(shell, "secret", "/run/secrets/")


def configs(shell: Shell) -> None:
    """Create, use, relabel, rotate and remove configs."""
    _manage_files(shell, "config", "/")


def _manage_files(shell: Shell, kind: str, directory: str) -> None:
    inspect = f"docker {kind} inspect $N-a -f"
    shell.run(f"echo one | docker {kind} create -l $N=a $N-a -")
    shell.run(f"echo two | docker {kind} create $N-b -")
    shell.fails(f"echo one | docker {kind} create $N-a -", "already exists")
    shell.fails(f"docker {kind} create $N-empty - </dev/null")
    shell.run(f"docker {kind} ls -f name=$N --format '{{{{.Name}}}} {{{{.Labels}}}}'")
    shell.run(f"docker {kind} ls -f label=$N=a --format '{{{{.Name}}}}'")
    shell.json(f"{inspect} '{{{{json .Spec}}}}'")
    reference = f"--{kind} source=$N-a,target=file,mode=0440,uid=7,gid=8"
    shell.run(f"$CREATE -d --name $N $ON_MANAGER {reference} $SLEEP")
    read = f"docker exec $(container) cat {directory}file"
    shell.until(read, "one")
    shell.run(f"docker exec $(container) stat -c '%a %u %g' {directory}file")
    shell.fails(f"docker {kind} rm $N-a", "in use")
    update = f"api POST /{kind}s/$N-a/update?version=$({inspect} '{{{{.Version.Index}}}}')"
    shell.run("container >before")
    # Retried, because other scenarios change the version of dray's project.
    shell.until(f"""{update} '{{"Name":"'$N-a'","Labels":{{"x":"y"}}}}'""", "200")
    shell.run(f"{inspect} '{{{{json .Spec.Labels}}}}'; container | cmp - before")
    shell.run(f"$UPDATE -d --{kind}-rm $N-a --{kind}-add source=$N-b,target=file $N")
    shell.until(read, "two")
    shell.until(f"""{update} '{{"Name":"'$N-a'","Data":"bmV3"}}'""", "400")
    shell.run(f"docker {kind} rm $N-a")
    shell.fails(f"docker {kind} rm $N-a", "not found")
    shell.run(f"api GET /{kind}s/$N-a")


def templates(shell: Shell) -> None:
    """A config with `--template-driver golang` is rendered for each task."""
    shell.write("template", '{{.Service.Name}} {{env "A"}} {{secret "key"}}')
    shell.run("echo hidden | docker secret create $N -")
    shell.run("docker config create --template-driver golang $N template")
    shell.run("docker config inspect -f '{{.Spec.Templating.Name}}' $N")
    files = "--config source=$N,target=/file --secret source=$N,target=key"
    shell.run(f"$CREATE -d --name $N $ON_MANAGER -e A=1 {files} $SLEEP")
    shell.until("docker exec $(container) cat /file", "$N 1 hidden")


def networks(shell: Shell) -> None:
    """Create an overlay network, attach a service, inspect it, and remove it."""
    inspect = "docker network inspect $N -f"
    shell.run("docker network create -d overlay --attachable --label a=b $N")
    shell.fails("docker network create -d overlay $N", "already exists")
    shell.run(
        "docker network ls -f name=$N --format '{{.Name}} {{.Driver}} {{.Scope}} {{.Labels}}'"
    )
    shell.run(f"{inspect} '{{{{.Attachable}}}} {{{{.Internal}}}} {{{{.Ingress}}}}'")
    shell.run("$CREATE -d --name $N $ON_MANAGER --network name=$N,alias=other $SLEEP")
    shell.until("states", "Running Running")
    shell.json("field .Spec.TaskTemplate.Networks")
    members = "'{{range .Containers}}{{println .Name}}{{end}}'"
    shell.run(f"{inspect} {members} | grep -v endpoint | grep -c $N")
    shell.fails("docker network rm $N", "in use")
    shell.run("docker run --rm --network $N $IMAGE true")
    shell.run("$UPDATE -d --network-rm $N $N; field .Spec.TaskTemplate.Networks")
    shell.run("docker service rm $N")
    shell.until("docker network rm $N >/dev/null; docker network ls -q -f name=$N | wc -l", "0")
    shell.fails("docker network inspect $N", "$N")


def network_with_a_subnet(shell: Shell) -> None:
    """Ask for a network with a given subnet."""
    shell.run("docker network create -d overlay --subnet 172.29.0.0/24 $N", differs="subnet")


def nodes(shell: Shell) -> None:
    """List, inspect, label and drain nodes."""
    columns = "{{.Hostname}} {{.Self}} {{.Status}} {{.Availability}} {{.ManagerStatus}}"
    shell.run(f"docker node ls --format '{columns} {{{{.EngineVersion}}}}'")
    shell.run("docker node ls -f role=worker --format '{{.Hostname}}'")
    swarm = "{{.LocalNodeState}} {{.ControlAvailable}} {{.Nodes}} {{.Managers}} {{.NodeAddr}}"
    shell.run(f"docker info -f '{{{{with .Swarm}}}}{swarm}{{{{end}}}}'")
    shell.run("docker node update --label-add $N=a $WORKER")
    for path in ("Spec", "Status", "Description.Platform"):
        shell.json(f"docker node inspect -f '{{{{json .{path}}}}}' $WORKER")
    shell.run("$CREATE -d --name $N --constraint node.labels.$N==a $SLEEP")
    shell.until("docker service ps --format '{{.Node}}' $N; states", "$WORKER", "Running Running")
    shell.run("docker node update --availability drain $WORKER")
    shell.run("docker node inspect -f '{{.Spec.Availability}}' $WORKER")
    shell.run("$UPDATE -d --constraint-rm node.labels.$N==a $N")
    running = "docker service ps --format '{{.Node}}' -f desired-state=running $N"
    shell.until(f"{running}; replicas", "$MANAGER", "$N replicated 1/1")
    shell.run("docker node update --availability active $WORKER")
    shell.run("docker node update --label-rm $N $WORKER")
    shell.fails("docker node rm $WORKER")
    shell.fails("docker node rm $MANAGER", "manager")
    shell.fails("docker node inspect $N", "$N")
    shell.run("docker swarm update --task-history-limit 5", differs="swarm update")


SCENARIOS = (
    *(stack, secrets, configs, networks, templates, stack_of_jobs, stack_dependencies),
    *(stack_with_a_changed_config, network_with_a_subnet),
)
EXCLUSIVE_SCENARIOS = (nodes,)  # they would disturb the others
