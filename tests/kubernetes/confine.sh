#!/bin/bash
# Runs a command where a kubelet or a container engine cannot change this machine.
#
#   confine.sh DIR COMMAND...
#
# The command gets:
# - its own mount, cgroup, network, PID, IPC and UTS namespaces, and no route to the outside;
# - a user namespace that maps IDs below 65536 to themselves: only there does the kubelet accept a read-only /proc/sys;
# - a cgroup subtree below the caller's, which it sees as the root;
# - read-only /proc/sys, /sys and root filesystem. It can write to DIR, which also backs /var/cache, /var/lib, /var/log, /mnt and /tmp.
#
# All of its processes and mounts end with it.
set -eu

# Prints the directory of this process's cgroup in each mounted hierarchy.
own_cgroups() {
  local controllers path mount
  while IFS=: read -r _ controllers path; do
    if [ -n "$controllers" ]; then
      mount=$(findmnt -nf -t cgroup -O "$controllers" -o TARGET) || continue
    else
      mount=$(findmnt -nf -t cgroup2 -o TARGET) || continue
    fi
    echo "$mount${path%/}"
  done </proc/self/cgroup
}

remove_subtrees() {
  local subtree
  for subtree in "${subtrees[@]}"; do
    # A cgroup stays busy until the kernel has reaped its last process.
    for _ in {1..100}; do
      find "$subtree" -depth -type d -delete 2>/dev/null && continue 2
      sleep 0.1
    done
    echo "confine.sh: cannot remove the cgroup $subtree" >&2
  done
}

outside() {
  local parent setting
  subtrees=()
  trap remove_subtrees EXIT
  for parent in $(own_cgroups); do
    mkdir "$parent/dfs-test.$$"
    subtrees+=("$parent/dfs-test.$$")
    # A new cpuset of cgroup v1 has no processors and accepts no process.
    for setting in cpuset.cpus cpuset.mems; do
      [ ! -f "$parent/tasks" ] || [ ! -f "$parent/$setting" ] || cat "$parent/$setting" >"$parent/dfs-test.$$/$setting"
    done
  done
  (
    for subtree in "${subtrees[@]}"; do echo $BASHPID >"$subtree/cgroup.procs"; done
    exec unshare --mount "$0" --protect "$@"
  ) &
  local child=$!
  trap 'kill -KILL $child; exit 130' INT TERM
  # Only a process outside the user namespace can map more than one ID.
  while [ "/proc/$child/ns/user" -ef /proc/self/ns/user ]; do sleep 0.05; done
  echo "0 0 65536" | tee "/proc/$child/gid_map" "/proc/$child/uid_map" >/dev/null
  wait $child
}

# Hides the machine's cgroups and makes its root filesystem read-only. The user namespace cannot undo either.
protect() {
  local dir=$1 path
  HIERARCHIES=$(findmnt -rn -t cgroup,cgroup2 -o TARGET,FSTYPE,FS-OPTIONS)
  export HIERARCHIES
  umount --recursive /sys/fs/cgroup
  mount --bind "$dir" "$dir"
  for path in /var/cache /var/lib /var/log /mnt /tmp; do
    mkdir -p "$dir/root$path"
    mount --bind "$dir/root$path" "$path"
  done
  chmod 1777 /tmp
  mount -o remount,bind,ro /
  exec unshare --user --mount --cgroup --net --pid --ipc --uts --fork "$0" --await-ids "$@"
}

# A program has root's capabilities only if root was mapped when it was executed.
await_ids() {
  until [ "$(id -u)" = 0 ]; do sleep 0.05; done
  # Gaining them clears the parent's death signal, so `unshare --kill-child` would have no effect.
  exec setpriv --pdeathsig KILL "$0" --inside "$@"
}

inside() {
  local target type options
  mount -t proc proc /proc
  mount --bind -o ro /proc/sys /proc/sys
  mount -t sysfs -o ro sysfs /sys
  mount -t tmpfs tmpfs /sys/fs/cgroup
  while read -r target type options; do
    mkdir -p "$target"
    mount -t "$type" -o "$options" "$type" "$target"
  done <<<"$HIERARCHIES"
  mount -t tmpfs -o mode=755 tmpfs /run
  mount -t tmpfs tmpfs /dev/shm
  # unshare made every mount private, so these peer groups do not include the machine's mounts.
  mount --make-rshared /
  hostname node1
  ip link set lo up
  # The shell stays as process 1, which reaps orphans.
  env -i PATH="$PATH" HOME=/tmp TMPDIR=/tmp LANG=C.UTF-8 "${@:2}" &
  wait $!
}

case $1 in
  --protect) protect "${@:2}" ;;
  --await-ids) await_ids "${@:2}" ;;
  --inside) inside "${@:2}" ;;
  *) outside "$@" ;;
esac
