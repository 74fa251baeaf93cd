#!/bin/sh
# Runs in a pod whose volume is the working directory, until the file `stop` appears there. Any error ends it.
# It keeps a lock, its own log and its peer's log open, and checks that the peer's records arrive complete and in order.
# Usage: workload.sh NAME PEER
set -eu
name=$1 peer=$2 written=0 verified=0
exec 3>>"$name.log" 5>"$name.lock"
flock 5
until [ -e "$peer.log" ]; do sleep 0.1; done
exec 4<"$peer.log"
mkdir "$name"
until [ -e stop ]; do
  written=$((written + 1))
  head -c 20000 /dev/urandom >"$name/new"
  sum=$(md5sum <"$name/new")
  mv "$name/new" "$name/$written"
  echo "$sum" | sed "s,-,$name/$written," >&3
  sync "$name.log"
  while read -r sum file <&4; do
    verified=$((verified + 1))
    [ "$file" = "$peer/$verified" ] || { echo "record $verified of $peer is '$sum $file'"; exit 1; }
    echo "$sum  $file" | md5sum -c >/dev/null
  done
  sleep 0.1
done
echo "wrote $written files and verified $verified"
[ $verified -gt 0 ]
