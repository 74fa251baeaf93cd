# Sourced after lib.sh by scripts that measure: a cluster whose chunk servers and clients are hosts of their own, network
# namespaces whose links are limited in both directions. Goes away with the script.
# Wants: $servers, $clients, $rate (Mbit/s of each link), $goal; $image, the size of the file system below all disks (16G);
# $named, what servers are called before their number (s, as their hosts).
# shellcheck shell=bash disable=SC2154
# tbf sends so much at once: two of the 64 KiB packets that a veth carries unsplit, with room for a late timer.
# Packets wait for so long at most: a few round trips of a full window, as a switch with small buffers has them.
burst=256kb queue=50ms

# --- the network ---

# Names are of the machine, so that they have our process id in them; addresses are inside of the bridge's namespace.
net=dfs-$$
hosts=()
work=$(mktemp -d "${TMPDIR:-/var/tmp}/dfs-hosts.XXXXXX")
mkdir "$work/log"
sampler=
trap 'clean_up' EXIT
trap 'exit 130' INT TERM HUP

# on HOST COMMAND...: with the host's network, and the mounts of this script.
on() { nsenter --net="/run/netns/$net-$1" "${@:2}"; }

# start HOST LOG COMMAND...: in the background; $! is the command itself.
start() { nsenter --net="/run/netns/$net-$1" "${@:3}" >>"$work/log/$2" 2>&1 </dev/null & }

make_namespace() {
  ip netns add "$net-$1"
  hosts+=("$1")
  ip -n "$net-$1" link set lo up
}

# make_host NAME ADDRESS [limited]
make_host() {
  make_namespace "$1"
  ip -n "$net-switch" link add name "$1" type veth peer name eth0 netns "$net-$1"
  ip -n "$net-switch" link set dev "$1" master br0 up
  ip -n "$net-$1" addr add "$2/16" dev eth0
  ip -n "$net-$1" link set eth0 up
  [ -z "${3:-}" ] || limit_link "$1"
}

# limit_link HOST: to $rate.
limit_link() {
  # What a host sends is limited where it leaves the host, what it gets where it leaves the bridge.
  tc -n "$net-$1" qdisc replace dev eth0 root tbf rate "${rate}mbit" burst $burst latency $queue
  tc -n "$net-switch" qdisc replace dev "$1" root tbf rate "${rate}mbit" burst $burst latency $queue
}

master_ip=10.77.0.1 writer_ip=10.77.0.2
server_ip() { echo "10.77.1.$1"; }
client_ip() { echo "10.77.2.$1"; }

make_network() {
  local i
  make_namespace switch
  ip -n "$net-switch" link add br0 type bridge
  ip -n "$net-switch" link set br0 up
  make_host master $master_ip
  make_host writer $writer_ip limited
  for i in $(seq "$servers"); do make_host "s$i" "$(server_ip "$i")" limited; done
  for i in $(seq "$clients"); do make_host "c$i" "$(client_ip "$i")" limited; done
}

# --- processes and mounts ---

# make_disks: all state on one new file system. How full the disk below is must not decide where replicas go.
make_disks() {
  mkdir "$work/disks"
  truncate -s "${image:-16G}" "$work/image"
  mkfs.ext4 -q -F -m 0 "$work/image"
  mount -o loop "$work/image" "$work/disks"
}

# drop_mount DIR: lazily, if something still holds it.
drop_mount() { ! mountpoint -q "$1" 2>/dev/null || umount "$1" 2>/dev/null || umount -l "$1" || true; }

# poll WHAT SECONDS COMMAND...: until the command succeeds.
poll() {
  local end=$(($(now_ms) + $2 * 1000))
  until "${@:3}"; do
    [ "$(now_ms)" -lt $end ] || die "no $1 within $2 s"
    sleep 0.05
  done
}

processes() { local host; for host in "${hosts[@]}"; do ip netns pids "$net-$host"; done; }
no_processes() { [ -z "$(processes)" ]; }
ended() { ! kill -0 "$1" 2>/dev/null; }

stop_sampler() {
  [ -n "$sampler" ] || return 0
  kill "$sampler" 2>/dev/null || true
  wait "$sampler" 2>/dev/null || true
  sampler=
}

# stop_system: its mounts, then all that runs on the hosts.
stop_system() {
  local dir pid end signal
  stop_sampler
  for dir in "$work"/mnt/*; do drop_mount "$dir"; done
  for signal in TERM KILL; do
    for pid in $(processes); do kill -$signal "$pid" 2>/dev/null || true; done
    end=$(($(now_ms) + 5000))
    until no_processes || [ "$(now_ms)" -ge $end ]; do sleep 0.05; done
  done
  drop_mount "$work/disks"
  rm -rf "${work:?}/disks" "${work:?}/mnt" "$work/image"
}

clean_up() {
  local code=$? host
  trap - EXIT
  trap '' INT TERM HUP
  # What the daemons said last is of use if it went wrong, and noise if a number was missed.
  if [ $code -ne 0 ] && [ -z "${judged:-}" ] && [ -d "$work/log" ]; then tail -n 5 "$work"/log/* >&2 || true; fi
  stop_system
  [ -z "${cgroup:-}" ] || rmdir "$cgroup" || true
  for host in "${hosts[@]}"; do ip netns del "$net-$host" || true; done
  rm -rf "$work"
  exit $code
}

# --- dfs ---

ctl() { on master "$bin/dfs" --master $master_ip:9400 "$@"; }
status() { ctl --json status; }

up_dfs() {
  local i mode=()
  # Releases up to 0.5.0 have no --open, and need none.
  [[ $("$bin/dfs-master" init --help) != *--open* ]] || mode=(--open)
  "$bin/dfs-master" init "${mode[@]}" --data "$work/disks/master" --replicas $goal --chunk-size $((64 << 20)) >/dev/null
  start master master "$bin/dfs-master" run --data "$work/disks/master" --listen $master_ip:9400 \
    --port-file "$work/disks/port" ${master_options---close-after 1}
  poll "master" 30 test -s "$work/disks/port"
  for i in $(seq "$servers"); do
    mkdir "$work/disks/s$i"
    # Its address makes it a host of its own.
    start "s$i" "s$i" "$bin/dfs-chunkserver" --master $master_ip:9400 --listen "$(server_ip "$i"):9720" --name "${named:-s}$i" \
      --disk "$work/disks/s$i"
  done
  wait_status "cluster of $servers servers" 60 ".servers_up == $servers"
}

mount_dfs() {
  start "$1" "mount-$1" "$bin/dfs-fuse" --master $master_ip:9400 --foreground "$work/mnt/$1"
  poll "mount on $1" 30 mountpoint -q "$work/mnt/$1"
}

# The hosts that have the one chunk of a file, a line each.
holders_dfs() { on master timeout 5 "$bin/dfs" --json file info "$1" | jq -r '.chunks[0].members[].name'; }
settle_dfs() { wait_status "close of every chunk" 60 '.chunks_open == 0'; }
