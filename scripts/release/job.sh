#!/usr/bin/env bash
# The steps of scripts/test-release.sh that run on the machines under test. They need only a minimal Debian.
# Usage: job.sh STEP ARGUMENT...
set -euo pipefail
export PATH=$PATH:/usr/local/bin
user=(setpriv --reuid nobody --regid nogroup --groups 5000)

# eventually COMMAND...: repeats the command until it succeeds, for at most 5 minutes.
eventually() {
  local end=$((SECONDS + 300))
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $end ] || { "$@"; return; }
    sleep 0.5
  done
}

# main_job DIR: copies, lists and reads as a user who is not root, under a quota and a default ACL.
step_main_job() {
  install -d -g 5000 -m 2775 "$1"
  setfacl -m d:g:5000:rwx "$1"
  dfs quota set "$1" --bytes 1G >/dev/null
  "${user[@]}" cp -r /usr/share/common-licenses /usr/bin/dpkg "$1/"
  "${user[@]}" ls -l "$1"
  "${user[@]}" sync "$1/dpkg"
  step_verify "$1"
}

# verify DIR
step_verify() {
  "${user[@]}" diff -r /usr/share/common-licenses "$1/common-licenses"
  "${user[@]}" cmp /usr/bin/dpkg "$1/dpkg"
}

# set_up_alone DIST: installs the Debian packages, and runs all roles under systemd.
step_set_up_alone() {
  dpkg -i "$1"/dfs-*_"$(dpkg --print-architecture)".deb >/dev/null
  mkdir -p /srv/dfs "$TMPDIR/disks"
  mount --bind "$TMPDIR/disks" /srv/dfs
  dfs setup master --replicas 1 --advertise localhost
  dfs setup chunkserver
  dfs setup client /mnt/dfs
  dfs setup gateway
  step_main_job /mnt/dfs/team
  systemctl restart mnt-dfs.mount
  step_verify /mnt/dfs/team
  dfs doctor | grep -v 'mount /mnt/dfs: is' | grep -E '^\S+ +kernel'
}

dev() { dfs dev "$1" --dir "$TMPDIR/exchange/cluster" "${@:2}"; }
is_coded() { [[ $(dfs --json file info "$1" | tr -d ' \n') == *'"members":[]'*'"stripe"'* ]]; }

# Prints the server with a coded file's first fragment.
first_holder() { dfs --json file info "$1" | tr -d ' \n' | grep -oP '"fragments":.*?"name":"\K[^"]+' | sed -n 1p; }

# Reads each sample through a mount with an empty cache. Coded ones are read once more without a data fragment, which the parity replaces.
read_samples() {
  local side holder
  for side in "$mnt"/*; do
    diff -r "$samples" "$side/replicated"
    diff -r "$samples" "$side/coded"
    holder=$(first_holder "$side/coded/large")
    dev kill "$holder" >/dev/null
    dev stop mount >/dev/null
    dev start mount >/dev/null
    diff -r "$samples" "$side/coded"
    dev start "$holder" >/dev/null
    echo "$(uname -m) has read what ${side##*/} wrote"
  done
}

write_samples() {
  local side
  side=$mnt/$(uname -m)
  mkdir -p "$side"/{replicated,coded}
  chown nobody "$side"/*
  dfs goal set "$side/coded" 2 --cold 2+2 --cold-after 0 >/dev/null
  "${user[@]}" cp "$samples"/* "$side/replicated/"
  # A copy within the mount would share the chunks.
  "${user[@]}" cp "$samples"/* "$side/coded/"
  eventually is_coded "$side/coded/large"
}

# exchange SHARE: starts the cluster in SHARE/cluster.tar, or a new one. It reads what is stored, adds this machine's files unless
# they are there, and stores the cluster again.
step_exchange() {
  local mnt=$TMPDIR/exchange/mnt samples=$TMPDIR/exchange/samples shape=()
  mkdir -m 755 "$TMPDIR/exchange"
  cp -r "$1/samples" "$samples"
  if [ -e "$1/cluster.tar" ]; then tar -xf "$1/cluster.tar" -C "$TMPDIR/exchange"; else
    shape=(--masters 3 --secure --tcp --servers 4 --mount "$mnt" -- master --close-after 2s)
  fi
  trap 'tail -n 8 "$TMPDIR"/exchange/cluster/log/*.log; dev down' EXIT
  dev up "${shape[@]}" >/dev/null
  DFS_MASTER=$(dev addr)
  export DFS_MASTER DFS_CREDENTIAL=$TMPDIR/exchange/cluster/admin.credential
  [ -e "$mnt/$(uname -m)" ] || write_samples
  read_samples
  [ -z "${FSX:-}" ] || (cd "$mnt/$(uname -m)" && "$FSX" -N 1000 -S 7 fsx.bin && rm fsx.*)
  dev down >/dev/null
  trap - EXIT
  tar -cSf "$1/cluster.tar" -C "$TMPDIR/exchange" cluster
  rm -r "$TMPDIR/exchange"
}

# large_pages SHARE: installs the tarball, and runs the exchange and fsx.
step_large_pages() {
  [ "$(getconf PAGESIZE)" = 16384 ]
  mkdir -p /opt
  tar -xf "$1"/dist/dfs-*-linux-arm64.tar.gz -C /opt --strip-components 1
  /opt/install.sh master chunkserver client
  cp "$1/fsx" "$TMPDIR/"
  FSX=$TMPDIR/fsx step_exchange "$1"
}

"step_$1" "${@:2}"
