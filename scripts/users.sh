# shellcheck shell=bash
# For bench-users.sh: two users on two mounts, in the production configuration. Source it after disks.sh.
# shellcheck disable=SC2034,SC2154

ann=4001 bob=4002

# start_shared [MASTER OPTION...]: $team is on the cluster's own mount, and $team2 on one with the credential `second`.
start_shared() {
  start_cluster --masters 3 --secure --tcp --servers 3 -- master --close-after=1s "$@"
  trap stop_shared EXIT
  export DFS_MASTER=$master DFS_CREDENTIAL=$work/cluster/admin.credential
  team=$mnt/team team2=$work/second/team
  make_team_directory "$team"
  dfs trash set "$mnt" --keep 24h >/dev/null
  # The users may be unable to reach the source and build directories.
  install -m 755 "$bin/dfs" "$root/tests/applications/users.py" "$work"
  mount_as second
}
stop_shared() {
  local code=$?
  set +e
  [ $code = 0 ] || tail -n 15 "$work"/*.log >&2
  { jobs -p | xargs -r kill -KILL; wait; } 2>/dev/null
  umount --lazy --quiet "$work/second" 2>/dev/null
  (exit $code)
  stop_cluster
}

# mount_as NAME [TOKEN OPTION...]: joins a client, and mounts it on $work/NAME.
mount_as() {
  mkdir "$work/$1"
  dfs token create --role client --name "$1" "${@:2}" 2>/dev/null | dfs --credential "$work/$1.credential" join --token-file - >/dev/null
  DFS_STATE_DIR=$work/$1.state "$bin/dfs-fuse" --foreground --master "$master" -o "tcp,allow_other,credential=$work/$1.credential" "$work/$1" \
    2>"$work/$1.log" &
  within 60 "the mount $1 serves" grep -qs 'mounted' "$work/$1.log"
}

# as UID COMMAND...: runs it as a member of the team, without the administrator's credential.
as() { env -u DFS_CREDENTIAL -u DFS_MASTER setpriv --reuid "$1" --regid "$1" --groups "$team_gid" "${@:2}"; }
# workload UID NAME ARGUMENT...
workload() { as "$1" /usr/bin/python3 -B "$work/users.py" "${@:2}"; }
top_is() { dfs --json top --by "$1" | jq -e ".rows | $2"; }
fail_over() {
  local who
  who=$(dev kill leader)
  within 60 "a new leader serves" status_is '.group.serving'
  dev start "$who" >/dev/null
  within 60 "the group is complete" status_is 'all(.group.masters[]; .up and (.catching_up | not))'
}

# on_both UID WORKLOAD SECONDS [COMMAND...]: runs the workload on both mounts, and meanwhile the command. Prints the sum of their rates.
on_both() {
  local first second name=$2.$RANDOM
  [ "$2" != storm ] || as "$1" mkdir "$team/$name.1" "$team2/$name.2"
  workload "$1" "$2" "$team/$name.1" "$3" >"$work/rate.1" & first=$!
  workload "$1" "$2" "$team2/$name.2" "$3" >"$work/rate.2" & second=$!
  [ $# = 3 ] || "${@:4}" >&2 || return
  wait $first && wait $second && echo $(($(cat "$work/rate.1") + $(cat "$work/rate.2")))
}
