"""Scenarios with `docker service`: creating, updating, rolling back, jobs and failures."""

from tests.upstream.swarm.scenario_shell import Shell

ENV = "field .Spec.TaskTemplate.ContainerSpec.Env"
UPDATE_STATE = "field .UpdateStatus.State"
QUICK = "--update-monitor 1s --rollback-monitor 1s"
TASK_IDS = "docker service ps -q -f desired-state=running $N"


def create_scale_remove(shell: Shell) -> None:
    """Create a service, list it, scale it up and down, and remove it."""
    shell.run(f"$CREATE {QUICK} --name $N --replicas 2 $SLEEP")
    shell.run("docker service ls -f name=$N --format '{{.Name}} {{.Replicas}} {{.Image}}'")
    shell.run("docker service ps --format '{{.Name}} {{.Image}} {{.DesiredState}} {{.Error}}' $N")
    shell.json("field .Spec")
    shell.run("docker service inspect --pretty $N | grep -v Init:")
    shell.run("docker service scale $N=3 | tail -1")
    shell.run("replicas; states")
    shell.run("docker service scale -d $N=0")
    shell.until("replicas", "$N replicated 0/0")
    shell.until("states | grep -v 'Shutdown Shutdown'")
    shell.run("states | uniq", differs="scaled-down history")
    shell.run("docker service rm $N")
    shell.run("replicas")
    shell.fails("docker service inspect $N", "no such service")


def refusals(shell: Shell) -> None:
    """Send requests that Swarm refuses, and compare the HTTP status of some."""
    shell.run("$CREATE -d --name $N --replicas 0 $SLEEP")
    shell.fails("$CREATE -d --name $N $SLEEP", "already exists")
    shell.fails("$CREATE -d --name 'a b' $SLEEP")
    shell.fails("$CREATE -d --name $N-x --constraint nonsense $SLEEP")
    shell.fails("$CREATE -d --name $N-x --network $N-none $SLEEP", "not found")
    shell.fails("$CREATE -d --name $N-x --limit-memory 1k $SLEEP")
    shell.fails("$CREATE -d --name $N-x --endpoint-mode dnsrr -p 80 $SLEEP")
    shell.fails("docker service rollback -d $N")
    shell.fails("docker service rm $N-none", "not found")
    shell.fails("docker service ps $N-none", "no such service")
    shell.fails("docker service logs $N-none", "no such task or service")
    shell.fails("docker service scale $N-none=1", "not found")
    shell.run('api POST /services/create "$(field .Spec)"')
    shell.run("api GET /services/$N-none; api DELETE /services/$N-none; api GET /tasks/none")
    shell.run("""api GET '/services?filters=%7B%22nonsense%22:%5B%22a%22%5D%7D'""")
    update = 'api POST "/services/$N/update?version=$(field .Version.Index)'
    shell.run(f'{update}" "$(field .Spec | sed s/$N/$N-renamed/)"', differs="rename status")
    shell.run(f'{update}&rollback=nonsense" "$(field .Spec)"', differs="parameter status")
    shell.run('api POST /services/$N/update?version=nonsense "$(field .Spec)"')
    shell.run(f'{update}0" "$(field .Spec)"', differs="conflict status")
    shell.run("grep -o 'out of sequence' response.json; replicas")
    shell.run(f'{update}" "$(field .Spec | sed s/Replicated/Global/)"', differs="mode change")
    invalid = "-e 'A={{.Nonsense}}'"
    shell.fails(f"$CREATE -d --name $N-x --replicas 0 {invalid} $SLEEP", differs="placeholder")


def list_filters(shell: Shell) -> None:
    """Filter services by label, mode and name, and tasks by node and state."""
    shell.run("$CREATE -d --name $N-a --label $N=one --replicas 0 $SLEEP")
    shell.run("$CREATE -d --name $N-b --label $N=two --mode global $SLEEP")
    shell.until("replicas", "$N-a replicated 0/0", "$N-b global 2/2")
    for filters in ("label=$N", "label=$N=one", "name=$N -f mode=global", "name=$N-"):
        shell.run(f"docker service ls --format '{{{{.Name}}}}' -f {filters}")
    for filters in ("node=$WORKER", "desired-state=running", "desired-state=shutdown", "name=$N"):
        shell.run(f"docker service ps --format '{{{{.Name}}}} {{{{.Node}}}}' -f {filters} $N-b"
                  " | sed 's/\\.[^ ]*//' | sort")  # fmt: skip
    shell.run("docker node ps --format '{{.Name}}' $WORKER | grep $N")
    shell.fails("docker service scale $N-b=2", "replicated")


def container_options(shell: Shell) -> None:
    """Create a service with most container options, and look at its spec and its container."""
    shell.run(
        "$CREATE -d --name $N $ON_MANAGER --init --read-only --user 65534:65534 --workdir /tmp "
        "--hostname box -e A=1 -e 'SLOT={{.Task.Slot}}' --container-label a=b --label c=d "
        "--cap-add NET_RAW --cap-drop CHOWN --sysctl net.ipv4.ip_nonlocal_bind=1 --group 7 "
        "--ulimit nofile=1000:2000 --limit-pids 50 --limit-memory 64m --limit-cpu 0.5 "
        "--reserve-memory 8m --host other:192.0.2.1 --dns-search example.test --stop-signal SIGINT "
        "--mount type=tmpfs,target=/scratch,tmpfs-size=1m --mount source=$N,target=/data "
        "--log-driver json-file --log-opt max-size=1m --restart-max-attempts 3 "
        "--health-cmd true --health-interval 2s --replicas-max-per-node 1 "
        "--placement-pref spread=node.labels.zone $SLEEP"
    )
    shell.until("states", "Running Running")
    shell.json("field .Spec")
    shell.run("docker exec $(container) sh -c 'echo $A $SLOT $PWD; id; hostname; ulimit -n'")
    shell.run("docker exec $(container) grep other /etc/hosts")
    for name in ("Init", "ReadonlyRootfs", "CapAdd", "CapDrop", "PidsLimit", "Memory", "NanoCpus"):
        shell.run(f"docker inspect -f '{{{{.HostConfig.{name}}}}}' $(container) | sed s/CAP_//")
    shell.run("docker exec $(container) cat /proc/sys/net/ipv4/ip_nonlocal_bind")


def update(shell: Shell) -> None:
    """Update twice: each update keeps the earlier one. Only task changes replace tasks."""
    shell.run(f"$CREATE -d {QUICK} --name $N -e A=1 $SLEEP")
    shell.until("states", "Running Running")
    shell.run("$UPDATE --env-add B=2 $N")
    shell.run("$UPDATE --env-add C=3 --env-rm A $N")
    shell.until(UPDATE_STATE, '"completed"')
    for spec in ("Spec", "PreviousSpec"):  # sorted, because some CLIs shuffle the variables
        shell.run(f"field .{spec}.TaskTemplate.ContainerSpec.Env | grep -o '[A-Z]=.' | sort")
    shell.run("field .UpdateStatus.Message")
    shell.run("states")
    shell.run(f"{TASK_IDS} >before; $UPDATE --label-add a=b $N; field .Spec.Labels")
    shell.run(f"{TASK_IDS} | cmp - before")
    shell.run("$UPDATE --force $N; field .Spec.TaskTemplate.ForceUpdate")
    shell.fails(f"{TASK_IDS} | cmp -s - before")


def update_fields(shell: Shell) -> None:
    """Add and remove settings of a service without tasks."""
    shell.run("$CREATE -d --name $N --replicas 0 $SLEEP")
    for flags, path in (
        ("--label-add a=b --label-add c=d", "Labels"),
        ("--label-rm a", "Labels"),
        ("--limit-pids 300", "TaskTemplate.Resources"),
        ("--limit-memory 32m --reserve-cpu 0.1", "TaskTemplate.Resources"),
        ("--limit-pids 0", "TaskTemplate.Resources"),
        ("--constraint-add node.labels.a!=b", "TaskTemplate.Placement"),
        ("--mount-add source=$N,target=/a,readonly", "TaskTemplate.ContainerSpec.Mounts"),
        ("--mount-rm /a --args 'sleep 2d' --image dray-test/web:1", "TaskTemplate.ContainerSpec"),
        ("--update-order start-first --update-parallelism 0 --update-delay 3s", "UpdateConfig"),
        ("--restart-condition on-failure --restart-window 1m", "TaskTemplate.RestartPolicy"),
        ("--publish-add mode=host,target=80,published=8080", "EndpointSpec"),
        ("--publish-rm mode=host,target=80 --endpoint-mode dnsrr", "EndpointSpec"),
    ):
        shell.json(f"$UPDATE -d {flags} $N >/dev/null && field .Spec.{path}")


def manual_rollback(shell: Shell) -> None:
    """Roll back with both commands that do so."""
    shell.run(f"$CREATE -d {QUICK} --name $N -e V=1 $SLEEP")
    shell.until("states", "Running Running")
    shell.run("$UPDATE --env-add V=2 $N")
    shell.run("docker service rollback -q $N")
    shell.until(UPDATE_STATE, '"rollback_completed"')
    shell.run(f"{ENV}; field .UpdateStatus.Message")
    shell.run("$UPDATE --env-add V=3 $N")
    shell.until(UPDATE_STATE, '"completed"')
    shell.run(f"$UPDATE --rollback $N; {ENV}")
    shell.run("docker service scale -d $N=0; docker service rollback -d $N")
    shell.run("field .Spec.Mode.Replicated.Replicas", differs="rollback of scaling")


def automatic_rollback(shell: Shell) -> None:
    """A failed update is rolled back, and the next update starts from the good spec."""
    policy = "--update-failure-action rollback --update-monitor 8s --rollback-monitor 1s"
    shell.run(f"$CREATE -d {policy} --restart-delay 1s --name $N $SLEEP")
    shell.until("states", "Running Running")
    shell.run("$UPDATE -d --args false $N")
    shell.until(UPDATE_STATE, '"rollback_completed"')
    shell.run("field .Spec.TaskTemplate.ContainerSpec.Args")
    shell.run("$UPDATE -d --env-add A=1 $N; field .Spec.TaskTemplate.ContainerSpec.Args")
    shell.until(UPDATE_STATE, '"completed"')
    shell.run("replicas")


def waiting_for_a_rollback(shell: Shell) -> None:
    """The CLI returns when the update that it waits for has been rolled back."""
    policy = "--update-failure-action rollback --update-monitor 8s --rollback-monitor 1s"
    shell.run(f"$CREATE -d {policy} --restart-delay 1s --name $N $SLEEP")
    shell.until("states", "Running Running")
    shell.run("$UPDATE --args false $N >/dev/null 2>&1; test $? -le 1")  # its status is a race
    shell.until("replicas", "$N replicated 1/1")


def paused_update(shell: Shell) -> None:
    """By default a failed update pauses, leaves the other replica alone, and can be rolled back."""
    policy = "--update-monitor 8s --update-delay 8s --rollback-monitor 1s"
    shell.run(f"$CREATE -d {policy} --name $N --replicas 2 $SLEEP")
    shell.until("replicas", "$N replicated 2/2")
    shell.fails("$UPDATE --args false $N", "paused")
    shell.run(f"{UPDATE_STATE}; field .Spec.TaskTemplate.ContainerSpec.Args")
    shell.until("replicas", "$N replicated 1/2")
    shell.run("docker service rollback -d $N")
    shell.until("replicas", "$N replicated 2/2")


def crash_loop(shell: Shell) -> None:
    """Each failed run is a task with its exit code and its logs."""
    policy = "--restart-max-attempts 2 --restart-delay 1s"
    shell.run(f"$CREATE -d {policy} --name $N $IMAGE sh -c 'echo crashed; exit 3'")
    shell.until("states", *["Shutdown Failed"] * 3)
    shell.run("docker service ps --no-trunc --format '{{.Error}}' $N | grep -o 'task: [^:\"]*'")
    shell.run("docker inspect -f '{{.Status.ContainerStatus.ExitCode}}' $(docker service ps -q $N)")
    shell.run("docker service logs --raw $N", differs="older logs")
    shell.run("docker service logs --raw $(docker service ps -q $N | head -1)")
    shell.run("replicas")


def tasks_that_do_not_run(shell: Shell) -> None:
    """A task that fits no node is pending, and one that exits with 0 is complete."""
    shell.run("$CREATE -d --name $N-a --constraint node.labels.$N==none $SLEEP")
    shell.run("$CREATE -d --name $N-b --replicas 3 --replicas-max-per-node 1 $SLEEP")
    shell.run("$CREATE -d --name $N-c --restart-condition none $IMAGE true")
    shell.until("states $N-a", "Running Pending")
    shell.until("states $N-b", "Running Pending", "Running Running", "Running Running")
    shell.until("states $N-c", "Shutdown Complete")
    shell.run(
        "docker service ps --no-trunc --format '{{.Error}}' $N-a | grep -c 'no suitable' || :",
        differs="pending reason",
    )
    shell.run("replicas")


def logs(shell: Shell) -> None:
    """Read a service's logs with the options of `docker service logs`."""
    script = "echo one; echo two >&2; sleep 1; echo three; sleep 1d"
    shell.run(f"$CREATE -d --name $N --constraint node.role==worker $IMAGE sh -c '{script}'")
    shell.until("docker service logs --raw $N", "one", "three")
    for flags in ("--no-trunc", "--no-task-ids", "--raw -t", "--raw --tail 1", "--raw --since 1h"):
        shell.run(f"docker service logs {flags} $N")
    shell.run("docker service logs --raw --since 2100-01-01T00:00:00Z $N")


def replicated_job(shell: Shell) -> None:
    """A job completes, has logs, and runs again after an update."""
    job = "--mode replicated-job --replicas 2 --max-concurrent 1"
    shell.run(f"$CREATE {job} --name $N $IMAGE echo done")
    shell.run("replicas; states")
    shell.run("docker service logs --raw $N")
    shell.json("field .Spec.Mode")
    shell.run("$UPDATE --force $N")
    shell.run("replicas; states", differs="job history")


def global_job(shell: Shell) -> None:
    """A global job runs once on each node that its constraints allow."""
    shell.run("$CREATE --mode global-job --name $N-a $IMAGE echo done")
    shell.run("$CREATE --mode global-job --name $N-b $ON_MANAGER $IMAGE echo done")
    shell.run("replicas; states $N-a; states $N-b")
    shell.run("docker service logs --raw $N-a")


def published_ports(shell: Shell) -> None:
    """Ports are listed, and one that is taken is refused."""
    port = "3${N#t}0"
    shell.run(f"$CREATE -d --name $N --replicas 0 -p {port}:80 -p {port}:53/udp $SLEEP")
    ports = "docker service ls -f name=$N --format '{{.Ports}}'"
    shell.until(f"{ports} | sed s/{port}/PORT/g", "*:PORT->80/tcp, *:PORT->53/udp")
    shell.fails(f"$CREATE -d --name $N-b --replicas 0 -p {port}:80 $SLEEP", "port")
    shell.run("$UPDATE -d --publish-rm 80 --publish-rm 53/udp --publish-add 81 $N")
    shell.until(f"{ports} | sed 's/:3[0-9]*/:PORT/'", "*:PORT->81/tcp")


SCENARIOS = (
    *(automatic_rollback, waiting_for_a_rollback, paused_update, update, manual_rollback),
    *(create_scale_remove, crash_loop, replicated_job, global_job, tasks_that_do_not_run),
    *(container_options, logs, list_filters, update_fields, refusals, published_ports),
)
