"""Usage examples of every command, for its `--help`, the reference and the man page.

Imported only when help is printed. A test parses every example with the real parser.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

__all__ = ["EXAMPLES", "EXAMPLES_HEADING", "examples_of", "format_examples"]

EXAMPLES_HEADING: Final = "examples:"

EXAMPLES: Final[Mapping[str, Mapping[str, str]]] = {
    "up": {
        "dray up": "deploy compose.yaml of this directory, and wait until it runs",
        "dray up --dry-run": "preview the changes",
        "dray up -f compose.yaml -f prod.yaml --pull always": "merge two files; re-resolve tags",
    },
    "watch": {"dray watch web": "deploy web, then sync or rebuild it when its files change"},
    "down": {
        "dray down -p shop": "remove the project shop, but keep its volumes",
        "dray down shop/worker": "remove one service",
    },
    "ls": {"dray ls --format json": "list projects for a script"},
    "config": {
        "dray config": "print the merged file, with variables replaced",
        "dray config -q": "only validate it, for example in CI",
        "dray config --deployed shop": "print shop as the cluster runs it",
    },
    "schema": {"dray schema > compose.schema.json": "save the schema for your editor"},
    "import swarm": {
        "dray import swarm": "write Compose files and a migration plan; change nothing",
        "dray import swarm shop --apply": "migrate the stack shop",
    },
    "scale": {"dray scale shop/web=5 shop/worker=2": "scale two services at once"},
    "stop": {"dray stop shop/worker": "stop one service"},
    "start": {"dray start -p shop": "start all stopped services of shop"},
    "restart": {"dray restart shop/web": "replace the containers of web in a rolling update"},
    "history": {"dray history shop/web": "see who deployed each revision, and which ones failed"},
    "diff": {
        "dray diff shop/web": "show what the newest revision changed",
        "dray diff shop/web 2 5": "compare revision 2 with revision 5",
    },
    "sync add": {
        "dray sync add https://example.com/shop.git": "deploy shop from the branch main",
    },
    "sync ls": {"dray sync ls": "show commits, errors and drift"},
    "sync run": {"dray sync run --force shop": "overwrite manual changes"},
    "sync pause": {"dray sync pause shop": "deploy no commits for now"},
    "sync resume": {"dray sync resume shop": "follow the branch again"},
    "sync rm": {"dray sync rm shop": "stop following the branch; the project keeps running"},
    "revert": {
        "dray revert shop/web": "roll back to the last revision that worked",
        "dray revert shop/web 3": "roll back to revision 3",
        "dray revert -p shop": "undo the last `dray up` of shop",
        "dray revert -p shop --with-data": "also undo its database migration",
    },
    "promote": {"dray promote shop/web": "give the new revision all the traffic"},
    "run": {
        "dray run shop/backup": "run the job backup now, and print its output",
        "dray run -it shop/web sh": "open a shell in a new container of web",
    },
    "jobs": {
        "dray jobs": "list all jobs",
        "dray jobs shop/backup": "list the runs of one job",
    },
    "ps": {
        "dray ps -p shop": "list the tasks of shop",
        "dray ps -a shop/worker": "include crashed containers and replaced tasks",
        "dray ps -n n2": "list the tasks on node n2",
    },
    "logs": {
        "dray logs -f shop/web": "follow the logs of all replicas",
        "dray logs --since 10m -t shop/web.2": "show the last 10 minutes of replica 2",
        "dray logs --previous shop/web": "show what the last container wrote before it ended",
        "dray logs --grep '(?i)timeout' shop/web": "search all kept lines",
    },
    "exec": {
        "dray exec shop/web sh": "open a shell in a replica of web",
        "dray exec -T shop/db pg_dump -U postgres shop > shop.sql": "save a command's output",
    },
    "cp": {"dray cp shop/web.1:/etc/nginx/nginx.conf .": "copy a file out of replica 1"},
    "port": {"dray port shop/web 80": "show where container port 80 is published"},
    "port-forward": {"dray port-forward shop/db 15432:5432": "reach db at 127.0.0.1:15432"},
    "explain": {"dray explain shop/web": "find out why web is pending, crashing or not updated"},
    "events": {
        "dray events --warnings --since 1h": "show what went wrong in the last hour",
        "dray events -p shop --follow": "follow the events of shop",
    },
    "dns": {"dray dns db -p shop --service web": "resolve db as a container of web would"},
    "top": {"dray top -p shop --once": "print the resource usage of shop once"},
    "ui": {"dray ui nodes": "open the list of nodes"},
    "web": {"dray web --port 7480": "serve the dashboard on a fixed port, for an SSH tunnel"},
    "images": {"dray images n1 n2": "list the images on two nodes"},
    "volume ls": {"dray volume ls -p shop --size": "list the volumes of shop with their sizes"},
    "volume cp": {"dray volume cp ./photos shop/media:/": "copy a directory into a volume"},
    "volume backup": {
        "dray volume backup shop/pgdata": "back it up to its backup target now",
        "dray volume backup shop/media media.tar": "save a volume to a file",
    },
    "volume backups": {"dray volume backups shop/pgdata": "list its backups"},
    "volume restore": {
        "dray volume restore shop/pgdata --at 2h": "return to the last backup of two hours ago",
        "dray volume restore shop/pgdata --at latest --into staging": "give staging the data",
        "dray volume restore media.tar shop/media": "restore it from a file",
    },
    "volume verify": {"dray volume verify shop/pgdata": "check that the newest backup starts"},
    "volume move": {"dray volume move shop/pgdata n2": "move it, with its services, to n2"},
    "volume fork": {"dray volume fork shop/pgdata staging": "give staging a copy of the data"},
    "volume recover": {
        "dray volume recover shop/pgdata": "use a replica, or start empty if there is none",
        "dray volume recover shop/pgdata --from n2": "use the stale copy on n2 for a lost volume",
    },
    "volume cancel": {"dray volume cancel shop/pgdata": "end its operation, if that is stuck"},
    "volume rm": {"dray volume rm shop/cache": "delete a volume and its data"},
    "system df": {"dray system df": "show disk usage on all nodes"},
    "system prune": {"dray system prune --all n1": "free disk space on n1"},
    "ingress enable": {
        "dray ingress enable --email ops@example.com": "serve HTTPS with Let's Encrypt"
    },
    "ingress status": {"dray ingress status": "check which host names have a certificate"},
    "ingress renew": {
        "dray ingress renew": "retry failed certificate orders now",
        "dray ingress renew shop.example.com": "replace a valid certificate",
    },
    "ingress authority": {"dray ingress authority > ca.pem": "save the CA of internal host names"},
    "ingress disable": {"dray ingress disable": "stop the proxies"},
    "status": {
        "dray status": "check the leader, etcd and the nodes, and list the problems",
        "dray status --check": "exit with 1 if there is a problem",
    },
    "alert add": {
        "dray alert add ntfys://ntfy.example.com/ops": "send all problems to ntfy",
        "dray alert add https://example.com/hook -p shop": "post those of shop as JSON",
    },
    "alert ls": {"dray alert ls": "show the targets, their failures and the silences"},
    "alert test": {"dray alert test": "send a test message to every target"},
    "alert rm": {"dray alert rm slack": "stop sending to a target"},
    "alert silence": {"dray alert silence shop/web --for 2h": "send nothing about one service"},
    "alert unsilence": {"dray alert unsilence shop/web": "end that silence"},
    "node ls": {"dray node ls": "list nodes with their conditions and faults"},
    "node add": {
        "dray node add --manager root@192.0.2.2 root@192.0.2.3": "add two managers over ssh",
        "dray node add --behind-nat ann@nas": "add a worker at home, with sudo",
        "dray node add --cloud-init --bundle-url URL": "print user data for new workers",
    },
    "node members": {"dray node members n1": "show the cluster as n1 sees it through gossip"},
    "node drain": {"dray node drain n2": "move the tasks off n2 before maintenance"},
    "node pause": {"dray node pause n2": "keep new tasks off n2"},
    "node activate": {"dray node activate n2": "return n2 to service"},
    "node label": {"dray node label n1 disk=ssd zone-": "set the label disk, and remove zone"},
    "node protect-label": {"dray node protect-label db 'pci.*'": "let only users set these labels"},
    "node taint": {
        "dray node taint n1 gpu=a100:NoSchedule": "keep new tasks without a toleration off n1",
        "dray node taint n1 gpu:NoExecute --dry-run": "see which running tasks this would evict",
        "dray node taint n1 gpu-": "remove the taints with the key gpu",
    },
    "node rm": {"dray node rm n3": "remove a node that will not come back"},
    "node orphans": {"dray node orphans": "list containers that the cluster does not know"},
    "node rotate-key": {"dray node rotate-key": "rotate the gossip key"},
    "node run": {"dray node run": "run the node daemon in the foreground"},
    "node config": {"dray node config": "show each setting and its source"},
    "node doctor": {"dray node doctor": "find firewall rules that block containers on this node"},
    "network encrypt": {
        "dray network encrypt": "test WireGuard between all nodes, then switch to it",
        "dray network encrypt --except-zone rack1": "encrypt, but not inside one zone",
        "dray network encrypt --off": "send plain text again",
    },
    "network ipv6": {"dray network ipv6 on": "let published ports answer on IPv6 too"},
    "network rotate-key": {"dray network rotate-key": "replace the keys of all nodes now"},
    "network status": {"dray network status": "show whether traffic is encrypted"},
    "rebalance": {
        "dray rebalance": "show the moves that would balance the nodes",
        "dray rebalance --apply": "make them",
        "dray rebalance --automatic on --between 02:00-05:00": "rebalance every night (UTC)",
    },
    "failover": {
        "dray failover --delay 30s": "wait 30 s before replacing a lost node's tasks",
        "dray failover --zone-delay 10m": "wait 10 min for a zone that is cut off",
    },
    "cost": {"dray cost": "show costs, from the nodes' `price` labels"},
    "init": {
        "dray init root@192.0.2.1": "create a cluster on that host over ssh, and log in",
        "dray init --advertise 192.0.2.1": "create a cluster on this host, as root",
        "dray init --no-encryption": "create one whose containers exchange plain text",
    },
    "join": {
        "dray join 192.0.2.1 --token - < token.txt": "join as a worker, as root",
        "dray join 192.0.2.1 --manager": "join as a manager; prompts for the token",
    },
    "leave": {"dray leave": "move this node's tasks away, then leave the cluster"},
    "install": {
        "dray install dray-0.2.0-linux-amd64.tar.zst": "verify a bundle and install it",
        "dray install --activate": "switch this node to the bundle of this command",
    },
    "upgrade": {
        "dray upgrade dray-0.2.0-linux-amd64.tar.zst": "upgrade all nodes, and follow it",
        "dray upgrade": "show how far it is, or why it has stopped",
        "dray upgrade --rollback": "go back to the previous release",
    },
    "dev": {"dray dev": "run a one-node cluster until Ctrl-C"},
    "backup-target add": {
        "dray backup-target add offsite s3://my-bucket/dray": "uses your AWS_* variables",
        "dray backup-target add nas node://host3/srv/backups": "store backups on another node",
    },
    "backup-target ls": {"dray backup-target ls": "show the targets and the last cluster backup"},
    "backup-target save-cluster": {
        "dray backup-target save-cluster offsite": "back up the cluster's state now"
    },
    "backup-target rm": {"dray backup-target rm nas": "stop using a target; its backups stay"},
    "backup": {
        "dray backup cluster.backup": "save the cluster; prompts for a passphrase",
        "dray backup /srv/backups --keep 14 --passphrase-file /etc/dray/passphrase": "from cron",
    },
    "restore": {
        "dray restore cluster.backup": "restore the cluster on this host",
        "dray restore --from s3://backups/dray": "fetch its newest backup from a target first",
    },
    "recover-admin": {"dray recover-admin": "log in after every admin's login has expired"},
    "recover-quorum": {"dray recover-quorum": "continue with this manager as the only one"},
    "readdress": {"dray readdress --advertise 192.0.2.20": "announce this node's new address"},
    "secure": {"dray secure": "migrate a cluster from an external etcd to mTLS and managed etcd"},
    "daemon": {"dray daemon": "run the daemons in the foreground, as root"},
    "scheduler": {
        "dray scheduler run": "run a scheduler in the foreground",
        "dray scheduler config": "show each setting and its source",
    },
    "docker-api": {
        "dray docker-api --read-only --socket /srv/docker.sock": "serve a read-only socket"
    },
    "login": {"dray login 192.0.2.1 --name production": "log in; prompts for the token"},
    "context ls": {"dray context ls": "list the clusters that you have logged in to"},
    "context use": {"dray context use staging": "send all later commands to staging"},
    "context show": {"dray context show production": "show the details of one context"},
    "context renew": {"dray context renew": "renew the certificate of the current context"},
    "context rm": {"dray context rm staging": "delete a context and its key"},
    "whoami": {"dray --context production whoami": "show your role in production"},
    "token create": {
        "dray token create --ttl 1h": "create a token for workers, valid for an hour",
        "dray token create --manager": "create a token for managers",
        "dray token create --user eve": "create a login token for eve",
    },
    "token ls": {"dray token ls": "list the valid tokens"},
    "token rm": {"dray token rm ID": "revoke a token by its id in that list"},
    "deploy-key add": {
        "dray deploy-key add ci": "create a secret key that logs in as ci",
        "dray deploy-key add ci --github acme/shop --branch main": "let these jobs log in by OIDC",
    },
    "deploy-key ls": {"dray deploy-key ls": "list the keys with their last use"},
    "deploy-key rm": {"dray deploy-key rm ID": "revoke a key by its id in that list"},
    "user add": {
        "dray user add eve --role deployer --project 'shop*'": "let eve deploy matching projects"
    },
    "user set": {
        "dray user set eve --cpus 8 --memory 16g": "give eve a quota",
        "dray user set ann --max-limit memory=4g": "cap each container of the tenant ann",
    },
    "user ls": {"dray user ls": "list users with their roles and quotas"},
    "user rm": {"dray user rm eve": "revoke eve's access"},
    "authority show": {"dray authority show": "see who still depends on an old CA"},
    "authority replace": {
        "dray authority replace": "start a CA rotation",
        "dray authority replace --finish": "stop trusting the old CA",
    },
    "secrets ls": {"dray secrets ls -p shop": "see which services use each secret, and its age"},
    "secrets show": {"dray secrets show": "check the progress of a rotation"},
    "secrets rotate": {
        "dray secrets rotate": "re-encrypt all secrets with a new key",
        "dray secrets rotate --finish": "delete the old key",
    },
    "completion": {"source <(dray completion bash)": "enable completion in this shell"},
    "version": {
        "dray version": "check which nodes still need an upgrade",
        "dray version --client": "show only this command's version, without connecting",
    },
}
"""By command, or by command and action: shell command lines, each with its purpose."""


def examples_of(command: str) -> dict[str, str]:
    """Return the examples of a command such as "up" or "node drain"; for "node", of all actions."""
    return {
        line: purpose
        for name, examples in EXAMPLES.items()
        if name == command or name.startswith(f"{command} ")
        for line, purpose in examples.items()
    }


def format_examples(command: str, indent: str = "") -> str:
    """Return a command's examples as shell text: each line below a comment with its purpose."""
    return "".join(
        f"{indent}# {purpose}\n{indent}{line}\n" for line, purpose in examples_of(command).items()
    )
