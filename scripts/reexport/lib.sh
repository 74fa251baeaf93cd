# Sourced by test-samba.sh and test-nfs.sh: sets up the file server of docs/guide/samba-and-nfs.md.
# It changes /etc, /mnt and /usr/local, so call its functions only in a guest or with private copies of those.
# shellcheck shell=bash source=scripts/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
set -o pipefail

# recipe FILE: prints the code block that follows the page's first mention of `FILE`.
recipe() {
  awk -v name="\`$1\`" 'named && /^```/ { if (inside++) exit; next } inside { print } index($0, name) { named = 1 }' \
    "$root/docs/guide/samba-and-nfs.md" | grep '' || die "the guide has no code block for $1"
}

# add_recipe FILE: appends that block to the file.
add_recipe() {
  local text
  text=$(recipe "$1")
  mkdir -p "${1%/*}"
  echo "$text" >>"$1"
}

# start_file_server OPTIONS: starts a secure cluster with three masters, and creates the users and the shared directory.
# /mnt/dfs is the supervised mount to export, with these options. $mnt is the mount of another client.
start_file_server() {
  local user
  printf '127.0.0.1 localhost client1 client2 %s\n' "$(hostname)" >/etc/hosts
  groupadd --force project
  for user in alice bob; do
    id $user &>/dev/null || useradd --no-log-init --create-home --base-dir /mnt $user
    usermod --groups project $user
  done
  mkdir -p /mnt/dfs /usr/local/bin
  ln -sf "$bin/dfs" /usr/local/bin/
  install "$bin/dfs-fuse" /usr/local/bin/
  export PATH=/usr/local/bin:/usr/sbin:/usr/bin

  say "starting a cluster"
  start_cluster --masters 3 --secure --tcp
  trap stop_file_server EXIT
  dfs --master "$master" --credential "$work/cluster/admin.credential" token create --role client --output "$work/token" &>"$work/cluster/log/token.log"
  dfs --master "$master" join --token-file "$work/token" >/dev/null
  dfs-fuse --master "$master" -o "supervise,$1" --pid-file "$work/client.pid" --log-file "$work/cluster/log/exported.log" /mnt/dfs
  install -d -g project -m 2775 /mnt/dfs/projects
}

# Runs the script's stop_export first.
stop_file_server() {
  local code=$?
  set +e
  stop_export
  umount /mnt/dfs || umount --lazy /mnt/dfs
  (exit $code)
  stop_cluster
}

# run_checks PROGRAM [TEST...]
run_checks() { OTHER_MOUNT=$mnt CLIENT_PID_FILE=$work/client.pid python3 -B "$root/scripts/reexport/$1" --verbose "${@:2}"; }
