# shellcheck shell=sh
# The steps that set up a host, as root. dray appends a call of one function, and sends the script
# over ssh's standard input or in cloud-init's user data. Every step can be repeated.

export LC_ALL=C.UTF-8 PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
HOME=~root
export HOME
unset XDG_CONFIG_HOME DRAY_CONTEXT DRAY_HOST
umask 022
cd / || exit

CA=/var/lib/dray/identity/ca.pem
LOGIN_PENDING=/etc/dray/login-pending
LEAVING=/etc/dray/leaving
ADDED_RULES=/etc/dray-firewall-rules # not in /etc/dray, which `dray leave` removes first

fail() {
  echo "$*"
  exit 1
}

has() { command -v "$1" >/dev/null; }

dray() {
  if [ -x /opt/dray/current/bin/dray ]; then
    /opt/dray/current/bin/dray "$@"
  else
    command dray "$@"
  fi
}

# Runs a step to its end even if the connection drops, after any earlier step that still runs.
run_to_end() (
  trap '' HUP
  exec 4>&1 9>/run/dray-setup.lock
  if ! flock -n 9; then
    echo "waiting for an earlier setup of this host"
    flock -w 1800 9 || fail "another setup of this host has been running for 30 minutes"
    echo "the earlier setup has ended"
  fi
  # The second cat takes over when nobody reads, so the step never gets SIGPIPE.
  exit "$({
    {
      (set -e && "$@") </dev/null 2>&1 3>&- 4>&- 9>&-
      echo $? >&3
    } | { cat || cat >/dev/null; } >&4 2>/dev/null
  } 3>&1)"
)

# ---- facts ----

fact() { printf 'fact %s %s\n' "$1" "$(printf %s "$2" | tr '\n' ' ')"; }

# shellcheck disable=SC1091
os_ids() (. /etc/os-release && echo "${ID:-} ${ID_LIKE:-}")

free_kib() { { df -Pk "$1" || df -Pk /; } | { read -r _ && read -r _ _ _ free _ && echo "$free"; }; }

list_firewalls() {
  if has ufw && ufw status | grep -qx 'Status: active'; then echo ufw; fi
  if has firewall-cmd && firewall-cmd -q --state 2>/dev/null; then echo firewalld; fi
}

is_provided() {
  case $1 in
    dockerd) has dockerd || [ -S /run/docker.sock ] ;;
    wireguard-go)
      has wireguard-go || [ -d /sys/module/wireguard ] ||
        grep -qs /wireguard.ko "/lib/modules/$(uname -r)/modules.dep"
      ;;
    *) has "$1" ;;
  esac
}

# The marker lets `dray init HOST` resume until its user is logged in, and for this cluster only.
is_login_pending() { [ -s $LOGIN_PENDING ] && [ "$(cat $LOGIN_PENDING)" = "$(cat $CA)" ]; }

# print_facts PROGRAM...: changes nothing.
print_facts() {
  fact system "$(uname -s)"
  fact machine "$(uname -m)"
  fact hostname "$(uname -n)"
  fact os_ids "$(os_ids)"
  fact libc "$(getconf GNU_LIBC_VERSION)"
  fact boot_id "$(cat /proc/sys/kernel/random/boot_id)"
  fact firewalls "$(list_firewalls)"
  fact missing "$(for program; do is_provided "$program" || echo "$program"; done)"
  fact free_kib "$(free_kib /opt) $(free_kib /var/lib)"
  fact opt_options "$(findmnt -n -o OPTIONS -T /opt)"
  fact web_server "$(grep -hE '^ *[0-9]+: [0-9A-F]+:(0050|01BB) [0-9A-F:]+ 0A' /proc/net/tcp*)"
  fact files "$(ls -d /run/systemd/system /etc/dray/* /var/lib/dray/manager/etcd /opt/dray/*/bundle.json)"
  fact unfinished "$(cat /etc/dray/unfinished)"
  fact identity "$(cat /var/lib/dray/node/identity.json)"
  fact api_clients "$(awk '$3 == "tcp" && $4 == "7400" { print $2 }' $ADDED_RULES)"
  fact leaving "$(cat $LEAVING)"
  fact login_pending "$(is_login_pending && echo yes)"
} 2>/dev/null

# Prints this host's address towards another one.
print_source_address() {
  fact source "$(ip -o route get "$1" | sed -n 's/.* src \([^ ]*\).*/\1/p')"
}

# ---- packages ----

# Runs a package manager quietly. On a new cloud host, cloud-init or automatic upgrades hold its
# locks; apt's own option for waiting does not cover the lock of its lists.
run_package_manager() {
  attempts=0
  until output=$("$@" 2>&1); do
    attempts=$((attempts + 1))
    [ $attempts -le 300 ] || output="the package manager is still locked after 15 minutes"
    case $output in
      *"Could not get lock"*)
        [ $attempts -gt 1 ] || echo "waiting for another program that installs packages"
        sleep 3
        ;;
      *"dpkg was interrupted"*) dpkg --force-confold --configure -a >/dev/null || return ;;
      *)
        printf '%s\n' "$output" | tail -n 8
        return 1
        ;;
    esac
  done
}

install_with_apt() {
  export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
  [ -n "${has_lists:-}" ] || run_package_manager apt-get update -q || true # one source may be broken
  has_lists=yes
  case " $* " in *" docker.io "*)
    # What it needs of its recommendations; those of wireguard-tools would add a kernel.
    set -- "$@" ca-certificates
    if apt-cache show docker-cli 2>/dev/null | grep -q '^Package'; then set -- "$@" docker-cli; fi
    if grep -qs Y /sys/module/apparmor/parameters/enabled; then set -- "$@" apparmor; fi
    ;;
  esac
  run_package_manager apt-get install -qy --no-install-recommends --no-remove \
    -o Dpkg::Options::=--force-confold "$@"
}

install_with_dnf() { run_package_manager dnf install -qy "$@"; }

start_docker() {
  # After a few failed starts, systemd refuses further ones even if their cause is fixed.
  systemctl reset-failed docker.service docker.socket 2>/dev/null || true
  systemctl -q enable --now docker && return
  journalctl -q -n 3 -o cat _SYSTEMD_UNIT=docker.service || true
  fail "dray: Docker does not start (see \`journalctl -u docker\` there)"
}

# install_programs apt|dnf [+]PROGRAM=PACKAGE...: installs what is missing; + marks optional ones.
install_programs() {
  manager=$1 packages='' optional='' needs_docker=''
  shift
  for pair; do
    case $pair in +*)
      pair=${pair#+}
      is_provided "${pair%=*}" || optional="${optional%" ${pair#*=}"} ${pair#*=}"
      continue
      ;;
    esac
    [ "${pair%=*}" != dockerd ] || needs_docker=yes
    is_provided "${pair%=*}" && continue
    [ -n "${pair#*=}" ] || fail "${pair%=*} is missing, and this distribution has no package for it"
    case "$packages " in *" ${pair#*=} "*) ;; *) packages="$packages ${pair#*=}" ;; esac
  done
  if [ -n "$packages" ]; then
    echo "installing$packages"
    # shellcheck disable=SC2086 # several words
    "install_with_$manager" $packages || fail "the packages could not be installed"
  fi
  for package in $optional; do
    echo "installing $package"
    "install_with_$manager" "$package" ||
      echo "warning: the optional package $package was not installed; \`dray doctor\` says what needs it"
  done
  if [ -n "$needs_docker" ] && has dockerd && systemctl cat docker.service >/dev/null 2>&1; then
    systemctl -q is-active docker || start_docker
  fi
}

# ---- the bundle ----

unpack_and_install() {
  zstd -dcq "$1/bundle" | tar -x --no-same-owner -C "$1" || fail "cannot unpack the bundle in /opt"
  rm "$1/bundle"
  set -- "$1"/*/bin/dray
  "$1" install >/dev/null # it repeats the version; warnings and errors go to stderr
}

# install_bundle SHA256 <ARCHIVE
install_bundle() {
  find /opt -maxdepth 1 -name '.dray-upload.*' -mmin +180 -exec rm -rf {} + 2>/dev/null # of a crash
  mkdir -p /opt && upload=$(mktemp -d /opt/.dray-upload.XXXXXX) || exit
  trap 'rm -rf "$upload"' EXIT
  trap 'exit 1' HUP INT PIPE TERM
  cat >"$upload/bundle" || fail "cannot write the bundle to /opt"
  [ "$(sha256sum <"$upload/bundle")" = "$1  -" ] ||
    fail "the bundle has arrived incomplete or changed: its SHA-256 is not $1"
  run_to_end unpack_and_install "$upload"
}

# ---- the cluster ----

init_cluster() {
  if is_login_pending; then return; fi # an earlier attempt has finished meanwhile
  dray init "$@" >/dev/null # the output has tokens
  cp $CA $LOGIN_PENDING
}

finish_login() { rm -f $LOGIN_PENDING; }

# join_cluster TOKEN ARGUMENT...: printf is built in, so no process has the token as an argument.
join_cluster() {
  token=$1
  shift
  printf '%s\n' "$token" | dray join --token - "$@"
}

# Nodes that have just joined need a moment to find each other.
run_doctor() {
  for delay in 0 2 5 10; do
    sleep $delay
    output=$(dray node doctor 2>&1) && return
  done
  systemctl is-active -q dray-node ||
    fail "$output
dray-node is not running: systemctl enable --now dray-node (on a manager also dray-etcd dray-scheduler)"
  fail "$output"
}

# ---- only over ssh: user data ends here ----

# ---- firewalls: nothing is enabled or reloaded, so ssh stays open ----

# Records a rule before it is added. Those that exist already are the admin's, and stay for good.
record_rule() { grep -qsxF "$*" $ADDED_RULES || echo "$*" >>$ADDED_RULES; }

# allow_in_TOOL SOURCE|any tcp|udp PORT[:PORT][,...]
allow_in_ufw() {
  ufw --dry-run allow proto "$2" from "$1" to any port "$3" | grep -x 'Skipping.*rule' >/dev/null ||
    record_rule ufw "$@"
  ufw allow proto "$2" from "$1" to any port "$3" >/dev/null
}

allow_in_firewalld() {
  source=$1 protocol=$2 ports=$3
  case $source in
    any) match='' route=$(ip -o route show default) ;;
    *:*) match="family=ipv6 source address=$source" route=$(ip -o route get "${source%/*}") || true ;;
    *) match="family=ipv4 source address=$source" route=$(ip -o route get "${source%/*}") || true ;;
  esac
  interface=$(echo "$route" | sed -n '1s/.* dev \([^ ]*\).*/\1/p')
  zone=$(firewall-cmd --get-zone-of-interface="$interface" 2>/dev/null) ||
    zone=$(firewall-cmd --get-default-zone)
  existing=$(firewall-cmd --permanent --zone="$zone" --list-rich-rules | tr -d '"')
  set --
  for port in $(echo "$ports" | tr ,: ' -'); do
    rule="rule ${match:+$match }port port=$port protocol=$protocol accept"
    echo "$existing" | grep -qxF "$rule" ||
      record_rule firewalld "$source" "$protocol" "$ports" "$zone" "$rule"
    set -- "$@" "--add-rich-rule=$rule"
  done
  for scope in --permanent ''; do
    output=$(firewall-cmd $scope --zone="$zone" "$@" 2>&1) || fail "firewalld: $output"
  done
}

# remove_rule ufw SOURCE PROTOCOL PORTS | firewalld SOURCE PROTOCOL PORTS ZONE RULE
remove_rule() {
  if [ "$1" = ufw ]; then
    ! has ufw || ufw delete allow proto "$3" from "$2" to any port "$4"
  elif has firewall-cmd && firewall-cmd -q --state; then
    firewall-cmd --permanent --zone="$5" --remove-rich-rule="$6" &&
      firewall-cmd --zone="$5" --remove-rich-rule="$6"
  elif has firewall-offline-cmd; then
    firewall-offline-cmd --zone="$5" --remove-rich-rule="$6"
  fi
}

# select_rules 1|0 TEXT: prints the recorded rules that have these words, or the others.
select_rules() {
  awk -v has="$1" -v text="$2" '(text == "" || index($0 " ", " " text " ") > 0) == has' $ADDED_RULES
}

# remove_rules TEXT...: removes the recorded rules that have these words; an empty text removes all.
remove_rules() {
  if [ ! -e $ADDED_RULES ]; then
    [ -z "$(list_firewalls)" ] || echo "the firewall is unchanged: dray has recorded no rules here"
    return
  fi
  for text; do
    select_rules 1 "$text" | while read -r tool source protocol ports zone rule; do
      output=$(remove_rule "$tool" "$source" "$protocol" "$ports" "$zone" "$rule" 2>&1 </dev/null) ||
        fail "dray: $tool: $output"
    done
    select_rules 0 "$text" >$ADDED_RULES.new
    mv $ADDED_RULES.new $ADDED_RULES
  done
}

# ---- removal ----

# A removed node forgets its cluster, and a retry must still recognize the host.
mark_leaving() { mkdir -p /etc/dray && echo "$1" >$LEAVING && sync $LEAVING; }

# `dray leave` runs this too.
remove_all_rules() {
  [ -e $ADDED_RULES ] || return 0
  remove_rules ''
  rm $ADDED_RULES
}

uninstall() {
  remove_all_rules
  if [ -e /usr/lib/dray ] || [ -e /opt/dray/pyvenv.cfg ]; then
    echo "dray stays installed: remove it with the package manager that has installed it"
    return
  fi
  case $(readlink /usr/local/bin/dray) in /opt/dray/*) rm /usr/local/bin/dray ;; esac
  rm -f /opt/dray/current /opt/dray/*/bundle.json # first, so that no partial release looks whole
  rm -rf --one-file-system /opt/dray 2>/dev/null || [ -z "$(ls -A /opt/dray)" ] ||
    fail "dray: cannot remove /opt/dray"
}
