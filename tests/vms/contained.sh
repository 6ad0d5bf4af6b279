#!/bin/bash
# Runs one machine beside this one's kernel, until it is switched off; a restart starts it again.
# contained.sh NAME DISK DIRECTORY NETWORK HARDWARE_ADDRESS
set -eu
name=$1 disk=$2 folder=$3 network=$4 hardware=$5

# A cgroup of its own in each hierarchy, which the machine takes for the whole.
join_cgroups() {
  local hierarchy path
  while read -r _ hierarchy _; do
    path=$hierarchy/$network/$name
    mkdir -p "$path"
    for file in cpuset.cpus cpuset.mems; do
      [ ! -e "$hierarchy/$file" ] || cat "$hierarchy/$file" >"$hierarchy/$network/$file"
      [ ! -e "$hierarchy/$file" ] || cat "$hierarchy/$file" >"$path/$file"
    done
    echo 0 >"$path/cgroup.procs"
  done < <(grep -E '^cgroup2? /sys/fs/cgroup' /proc/mounts)
}

# What is in the machine's first process before systemd is.
start() {
  local top=$folder/root type point options
  hostname "$name"
  mkdir -p "$top"
  # The kernel releases the disk of the last boot in the background.
  while [ -n "$(losetup --associated "$disk")" ]; do sleep 0.1; done
  mount -o loop "$disk" "$top"
  grep -E '^cgroup2? /sys/fs/cgroup' /proc/mounts >"$folder/cgroups"
  mount -t proc proc "$top/proc"
  cat /proc/sys/kernel/random/uuid >"$folder/boot_id"
  mount --bind "$folder/boot_id" "$top/proc/sys/kernel/random/boot_id"
  mount -t sysfs sysfs "$top/sys"
  mount -t tmpfs cgroup "$top/sys/fs/cgroup" -o mode=755
  while read -r type point _ options _; do
    mkdir -p "$top$point"
    options=$(tr , '\n' <<<"$options" | grep -E '^(name=.*|cpu|cpuacct|cpuset|memory|devices|freezer|blkio|pids)$' || true)
    case $options in name=*) options=none,$options ;; esac
    mount -t "$type" cgroup "$top$point" ${options:+-o "$options"}
  done <"$folder/cgroups"
  mount -t tmpfs dev "$top/dev" -o mode=755
  mkdir "$top"/dev/{net,pts,shm}
  mount -t devpts devpts "$top/dev/pts" -o newinstance,ptmxmode=666,mode=620,gid=5
  ln -s pts/ptmx "$top/dev/ptmx"
  ln -s /proc/self/fd "$top/dev/fd"
  for node in "null 1 3" "zero 1 5" "full 1 7" "random 1 8" "urandom 1 9" "tty 5 0" "net/tun 10 200"; do
    # shellcheck disable=SC2086 # three words
    set -- $node
    mknod -m 666 "$top/dev/$1" c "$2" "$3"
  done
  # For storage pools. Loop devices are the kernel's, and no udev makes a node for a new one here.
  mknod -m 600 "$top/dev/loop-control" c 10 237
  for node in {0..63}; do
    mknod -m 600 "$top/dev/loop$node" b 7 "$node"
  done
  mount -t tmpfs run "$top/run" -o mode=755
  cd "$top"
  pivot_root . mnt
  umount -l mnt
  exec env -i container=dray PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    SYSTEMD_PROC_CMDLINE="SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1 systemd.hostname=$name" \
    /lib/systemd/systemd --log-target=console --show-status=yes </dev/null
}

if [ "${6:-}" = start ]; then
  start
fi
(join_cgroups && exec sleep infinity) & # keeps the cgroups
join_cgroups
while :; do
  ip netns delete "$network-$name" 2>/dev/null || true
  ip -n "$network" link delete "$name" 2>/dev/null || true # its other end may take a moment to go
  ip netns add "$network-$name"
  ip -n "$network" link add "$name" type veth peer name eth0 address "$hardware" netns "$network-$name"
  ip -n "$network" link set "$name" master machines up
  status=0
  nsenter "--net=/run/netns/$network-$name" unshare --mount --uts --ipc --pid --cgroup --fork \
    "$0" "$1" "$2" "$3" "$4" "$5" start || status=$?
  echo "$name ended with $status"
  [ "$status" -eq 129 ] || break # SIGHUP: it restarts
done
