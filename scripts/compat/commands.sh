#!/usr/bin/env bash
# Operates a cluster with the commands of the releases and checks each exit code. It also lists the flags, config keys,
# JSON keys, routes and metrics that it sees: every recorded line must still be there, and new lines are allowed.
# This file has the commands of 0.2.0 and 0.5.0, and commands-VERSION.sh has those that a release between them added.
# Usage: scripts/compat/commands.sh check FIXTURE_DIR... | record FIXTURE_DIR     Record with DFS_BIN set to the release's programs.
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../lib.sh"
# shellcheck source=scripts/compat/commands-0.3.0.sh
. "$(dirname "$0")/commands-0.3.0.sh"
# shellcheck source=scripts/compat/commands-0.4.0.sh
. "$(dirname "$0")/commands-0.4.0.sh"
set -Eo pipefail
trap 'echo "${0##*/}: line $LINENO failed: $BASH_COMMAND" >&2' ERR
[[ ($# -ge 2 && $1 = check) || ($# = 2 && $1 = record) ]] || die "usage: scripts/compat/commands.sh check FIXTURE_DIR... | record FIXTURE_DIR"
mapfile -t fixtures < <(realpath -m "${@:2}")
need_packages curl fuse3 jq
export LC_ALL=C PATH=$bin:$PATH

# expect CODES COMMAND...: checks the exit code against a regular expression, and leaves the output in ./out.
expect() {
  local code=0
  timeout 120 "${@:2}" >out 2>err </dev/null || code=$?
  [[ $code =~ ^($1)$ ]] || die "'${*:2}' exited with $code instead of $1: $(cat out err)"
}
# note PREFIX: adds the lines of standard input to the observed interface.
note() { awk -v prefix="$1" '{ print prefix, $0 }' >>observed; }
# Nested keys depend on the cluster's state; the Rust test of serialized names pins them.
json_keys() { jq -r 'if type == "object" then keys[] else "(\(type))" end' out; }
# report COMMAND [ARGUMENT...]: runs a dfs command with --json and notes its keys.
report() {
  local words
  read -ra words <<<"$1"
  expect 0 dfs --json "${words[@]}" "${@:2}"
  json_keys | note "json dfs $1:"
}

# flags PROGRAM [SUBCOMMAND...]. A renamed flag or subcommand passes if its old name is a visible alias.
flags() {
  local help subcommand
  help=$("$@" -h)
  sed -n '/^Options:/,$p' <<<"$help" | grep -oP '^ {2,6}(-\w, )?-[-\w]+|\[alias(es)?: [^]]*' | grep -oP -- '-[-\w]+' | note "flag $*:"
  sed -nE '/^[A-Za-z -]*[Cc]ommands:/,/^$/p' <<<"$help" | { grep -oP '^  \K[a-z-]+|\[alias: \K[a-z-]+' || true; } | while read -r subcommand; do
    [ "$subcommand" = help ] || flags "$@" "$subcommand"
  done
}

# config PROGRAM...: loads the TOML on standard input and notes the values that take effect. Nothing is started.
config() {
  cat >config.toml
  printf '%s\n' 'admin = "127.0.0.1:0"' 'admin-port-file = "admin"' 'log-level = "info,dfs_client=debug"' >>config.toml
  expect 0 "$@" --config config.toml --print-config
  sed -n 's/^\([a-z].*\) # .*/\1/p' out | note "config $1:"
  echo 'no-such-key = 1' >>config.toml
  expect 2 "$@" --config config.toml --print-config
}

config_files() {
  config dfs-master run <<'TOML'
data = "data"
listen = "127.0.0.1:9400"
unix = "socket"
port-file = "port"
metadata-sync = "always"
lease-ms = 7000
session-lease-ms = 40000
repair-delay = 60
close-after = 10
gc-delay = 600
snapshot-records = 1000
snapshot-bytes = 1000000
load-log-mib = 16
audit-log = "audit"
audit-log-size = "50G"
audit-log-keep = "400d"
accept-metadata-loss = 5
TOML
  config dfs-chunkserver <<'TOML'
master = "127.0.0.1:9400"
listen = "127.0.0.1:9720"
advertise = "127.0.0.1:9720"
unix = "socket"
disk = ["disk1", "disk2"]
label = ["rack=r1"]
name = "server"
port-file = "port"
io-threads = 4
threads = 4
disk-type = "flash"
trust-syncfs = true
capacity = 100
scrub-days = 7
TOML
  config dfs-fuse <<'TOML'
master = "127.0.0.1:9400"
mount-point = "second"
options = ["soft", "timeo=100"]
foreground = true
pid-file = "pid"
log-file = "log"
replace-dead = true
TOML
}

# mounted FILE FLAGS COMMAND...: mounts ./second, reads FILE there, and checks the kernel's mount flags.
mounted() {
  expect 0 "${@:3}"
  cmp reference "second/$1"
  findmnt -O "$2" -M second >/dev/null || die "'${*:3}' mounted without $2"
  fusermount3 -u second
}

mount_options() {
  ln -s "$bin/dfs-fuse" mount.dfs
  mounted file ro,noexec dfs-fuse second -o ro,recover,soft,timeo=600,noatime,nodiratime,nobusy_poll,nolock,tcp,subdir=/dir \
    -o nosupervise,nosuid,nodev,noexec
  mounted dir/file rw,allow_other dfs-fuse --master "$master" second \
    -o rw,hard,relatime,diratime,allow_other,default_permissions,cache=64m,max_background=32,busy_poll,lock,submounts \
    -o nonempty,supervise,suid,dev,exec,fsname=compat,subtype=dfs
  mounted file rw ./mount.dfs "$master:/dir" second \
    -o _netdev,nofail,defaults,auto,noauto,user,nouser,users,owner,group,async,comment=x,x-systemd.automount
  expect 1 dfs-fuse second -o no-such-option
}

online_commands() {
  local command
  for command in status ops 'server list' 'session list' 'scrub status' 'heat top' 'policy show' fsck damaged recover 'top -n 1'; do
    report "$command"
  done
  for command in 'file info' 'heat file' 'goal show' 'chunk explain'; do report "$command" mnt/dir/file; done
  expect 0 dfs status
  expect 0 dfs goal set mnt/dir 2 --max 3 --recursive
  expect 0 dfs goal set mnt/dir cluster
  expect 0 dfs policy set --max-threshold 5000 --min-threshold 100 --max-replicas 4 --replication-budget 50000000 \
    --raise-after 5 --lower-after 60 --cooldown 30 --surplus 20
  expect 0 dfs scrub now cs1 --wait
  expect 0 dfs server maintenance cs1 --for 10m
  expect 0 dfs server maintenance cs1 --end
  expect 0 dfs server drain cs3 --wait
  expect 0 dfs server undrain cs3
  expect 0 dfs repair-file mnt/dir/file --yes
  # Its findings depend on the machine.
  expect '0|1' dfs doctor --etc etc
  expect 0 dfs support-bundle bundle.tar.gz --etc etc --since=-1h
  report backup backup
  report restore backup --to restored
  expect 1 dfs session evict 999999 --yes
  expect 1 dfs server drain no-such-server
  expect 1 dfs file info mnt/no-such-file
  expect 2 dfs no-such-command
}

# fetch MEMBER ROUTE
fetch() { curl -fsS --noproxy '*' --max-time 30 -o out -w '%{content_type}\n' "http://$(dev admin "$1")$2" | note "route $1 $2:"; }

# note_metrics MEMBER: notes the metrics and labels in ./out. A user has series only for some seconds after a call.
note_metrics() {
  sed -n 's/^# TYPE //p' out | note "metric $1:"
  sed -E '/^#/d; /^dfs_master_user_/d; /\{/!d; s/="[^"]*"//g; s/\}.*//' out | awk -F '[{,]' '{ for (i = 2; i <= NF; i++) print $1, $i }' | note "label $1:"
}

admin_ports() {
  local member route event
  wait_status "log mirror" 60 '.copies != []'
  for member in master cs1 mount; do
    for route in /healthz /readyz /metrics; do fetch "$member" "$route"; done
    note_metrics "$member"
  done
  for route in / /page.{css,js,svg}; do fetch master "$route"; done
  for route in /api/v1/{status,servers,sessions,scrub,policy,heat,changes,damaged,history}; do
    fetch master "$route"
    json_keys | note "json $route:"
  done
  event=$(grep -m 1 '^data: {' <(curl -fsN --noproxy '*' --max-time 30 "http://$(dev admin master)/api/v1/events" || true))
  jq -r 'keys[]' <<<"${event#data:}" | note "json /api/v1/events:"
}

offline_commands() {
  local action disks=(--disk=cluster/cs{1,2,3}/disk)
  for action in pause resume kill start stop start; do expect 0 dfs dev "$action" --dir cluster cs3; done
  expect 0 dfs dev down --dir cluster
  export DFS_MASTER=unix:$work/cluster/run/master.sock
  expect 1 dfs status
  expect 2 dfs fsck
  expect 2 dfs damaged
  report 'fsck --master-dir' restored
  report 'policy replay' cluster/master/load --max-replicas 3
  report 'recover --from-servers' "${disks[@]}" --to recovered
  report rebuild-namespace "${disks[@]}" --dry-run
  expect 0 dfs-master init --data fresh --replicas 3 --chunk-size 1048576
  expect 1 dfs-master init --data fresh
  expect 0 dfs-master check --data recovered
}

# Uses the secure group of commands-0.3.0.sh.
commands_of_0_5_0() {
  local by route
  report 'limit set' --user 1000 --ops 2k --bytes 50MB/s
  report 'limit list'
  report 'limit remove' --user 1000
  for by in user client job; do report "top -n 1 --by $by" --rows 5; done
  for route in /api/v1/{activity,limits}; do
    request 200 -H "Authorization: Bearer $(dfs page --bearer)" \
      "http://$(dev admin "$(dfs --json master list | jq -r '.masters[] | select(.role == "leader").name')")$route"
    json_keys | note "json $route:"
  done
  report du mnt --top 3 --older 180d
  report 'quota list --users'
  report 'quota list --groups'
  report 'conflict list'
  expect 1 dfs conflict release mnt/dir/file --yes
  expect 0 dfs damaged --acknowledge
  expect 0 dfs token create --role client --squash 1000:1000,500,501
  expect 0 dfs sync mnt
  expect 1 dfs cache mnt
  mkdir cache
  DFS_STATE_DIR=$work/cluster/credentials/mount expect 0 dfs-fuse second -o "cachedir=$work/cache,cachesize=16MiB,threads=2,sharedwal,nosharedwal"
  report cache second
  report 'warm --evict' second/dir --jobs 2
  fusermount3 -u second
}

clean_up() {
  local code=$?
  set +e
  ! mountpoint -q second || umount -l second
  (exit "$code")
  stop_cluster
}

start_cluster --servers 3 --replicas 2
cd "$work"
trap clean_up EXIT
mkdir second etc mnt/dir
# A replica on every server, so that each has request metrics.
expect 0 dfs goal set mnt/dir 3
seq 100000 | tee reference >mnt/dir/file
sync mnt/dir/file
unset DFS_MASTER
for program in dfs dfs-master dfs-chunkserver dfs-fuse; do flags "$program"; done
config_files
export DFS_MASTER=$master
mount_options
online_commands
admin_ports
offline_commands
commands_of_0_3_0
commands_of_0_4_0
commands_of_0_5_0

sort -u -o observed observed
[ "$1" = check ] || cp observed "${fixtures[0]}/interface.txt"
for fixture in "${fixtures[@]}"; do
  lost=$(comm -23 "$fixture/interface.txt" observed)
  [ -z "$lost" ] || die "parts of the interface of ${fixture##*/} are missing:"$'\n'"$lost"
  echo "all $(wc -l <"$fixture/interface.txt") recorded parts of the interface of ${fixture##*/} are present"
done
