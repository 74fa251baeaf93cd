#!/usr/bin/env bash
# Programs that are picky, on a mount through kill -9 of chunk servers and of the master, for so long each (default 15 s): PostgreSQL
# under pgbench, SQLite with its log and with rollback journals from two mounts, git. Then what they say of their own data has to
# be clean: nothing that was committed is missing, no page or object is damaged.
# A snapshot of each database, taken while it commits, has to recover too.
# Usage: scripts/databases.sh [SECONDS]
# With MASTERS=3 or 5 the cluster has a group of masters, and its leader is killed again and again instead.
. "$(dirname "$0")/lib.sh"
seconds=${1:-15} masters=${MASTERS:-1}
[ "$(id -u)" = 0 ] || die "run as root: PostgreSQL gets a user of its own"
# No server of the machine's own is made or started.
[ -e /etc/postgresql-common/createcluster.conf ] || { mkdir -p /etc/postgresql-common; echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf; }
need_packages fuse3 jq git sqlite3 postgresql procps util-linux
need_fuse
[ -x "$bin/dfs-fuse" ] || build_release
start_cluster --servers 4 --masters "$masters"
postgres=$(find /usr/lib/postgresql -name initdb | sort -V | tail -n 1)
postgres=${postgres%/*}
second=$work/second
mkdir "$second"
"$bin/dfs-fuse" --master "$master" "$second"
jobs_of=()
go_down() {
  local job data
  for job in "${jobs_of[@]}"; do kill "$job" 2>/dev/null || true; done
  for data in "$mnt"/pg{,-clone}/data; do
    ! [ -d "$data" ] || as_postgres "$postgres/pg_ctl" -D "$data" -m immediate -w stop >/dev/null 2>&1 || true
  done
  umount "$second" 2>/dev/null || umount -l "$second" 2>/dev/null || true
}
trap 'code=$?; set +e; go_down; (exit $code); stop_cluster' EXIT
as_postgres() { (cd "$work" && setpriv --reuid postgres --regid postgres --init-groups "$@"); }

# The killed master returns only after another one has taken over.
kill_leader() {
  local who
  who=$(dev kill leader)
  wait_status "new leader" 60 '.group.serving'
  dev start "$who"
  wait_status "complete group" 60 'all(.group.masters[]; .up and (.catching_up | not))'
}

# strike: every daemon but the mounts is killed in turn and comes back, until the time is over.
kills=0
strike() {
  local end=$(($(now_ms) + seconds * 1000)) who
  while :; do
    for who in cs1 master cs2 cs3 master cs4; do
      [ "$(now_ms)" -lt $end ] || return 0
      if [ "$masters" = 1 ]; then
        dev kill $who
        dev start $who
      else
        kill_leader
      fi
      kills=$((kills + 1))
      sleep 1
    done
  done
}

# --- PostgreSQL ---
say "PostgreSQL"
mkdir "$mnt/pg"
chown postgres: "$mnt/pg"
as_postgres "$postgres/initdb" -D "$mnt/pg/data" --data-checksums --no-instructions >"$work/initdb.log" || die "$(tail -n 5 "$work/initdb.log")"
start_postgres() {
  as_postgres "$postgres/pg_ctl" -D "${1:-$mnt/pg/data}" -w -t 120 -l "$work/postgres.log" -o "-c listen_addresses= -k '$work/pgrun'" start >/dev/null ||
    die "PostgreSQL does not start: $(tail -n 5 "$work/postgres.log")"
}
ask() { as_postgres psql -h "$work/pgrun" -qAt -v ON_ERROR_STOP=1 "$@"; }
install -d -o postgres "$work/pgrun"
: >"$work/postgres.log"
chown postgres "$work/postgres.log"
start_postgres
as_postgres pgbench -h "$work/pgrun" -i -q -s 3 >/dev/null 2>&1
as_postgres pgbench -h "$work/pgrun" -c 4 -T "$seconds" >"$work/pgbench" 2>&1 & job=$! jobs_of+=($!)
strike
wait $job || die "pgbench: $(tail -n 5 "$work/pgbench")"
done_=$(sed -n 's/^number of transactions actually processed: //p' "$work/pgbench")
# Killed itself, too: what it had committed comes back out of its log.
postmaster=$(head -n 1 "$mnt/pg/data/postmaster.pid")
children=$(pgrep -P "$postmaster")
kill -9 "$postmaster"
for child in $children; do
  timeout 60 tail -s 0.1 --pid="$child" -f /dev/null || die "a process of PostgreSQL outlives the one that started it"
done
start_postgres
transactions() { ask -c 'select count(*) from pgbench_history'; }
[ "$(transactions)" -ge "$done_" ] || die "transactions are missing of $done_"
# check_postgres DATA: checks the running server's tables and indexes, stops it, and checks its pages.
check_postgres() {
  sums=$(ask -c 'select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)
    and (select sum(bbalance) from pgbench_branches) = (select sum(delta) from pgbench_history)')
  [ "$sums" = t ] || die "the balances are wrong"
  ask -c 'create extension amcheck' -c "select bt_index_check(indexrelid, true) from pg_index join pg_class on pg_class.oid = indexrelid
    join pg_am on pg_am.oid = relam where amname = 'btree' and relpersistence = 'p'" >/dev/null
  as_postgres "$postgres/pg_ctl" -D "$1" -w stop >/dev/null
  as_postgres "$postgres/pg_checksums" --check -D "$1" >"$work/checksums" || die "$1: $(cat "$work/checksums")"
  sed -n 's/^\(Blocks scanned\|Bad checksums\)/  \1/p' "$work/checksums"
}
# await_transactions: waits for 20 more commits, and sets $count to their total.
await_transactions() {
  local target=$(($(transactions) + 20)) end=$(($(now_ms) + 60000))
  until count=$(transactions); [ "$count" -ge $target ]; do
    [ "$(now_ms)" -lt $end ] || die "pgbench commits nothing: $(tail -n 5 "$work/pgbench")"
    sleep 0.1
  done
}
(cd "$work" && exec setpriv --reuid postgres --regid postgres --init-groups pgbench -h "$work/pgrun" -n -c 4 -T 600) >"$work/pgbench" 2>&1 & job=$! jobs_of+=($!)
await_transactions
before_snapshot=$count
"$bin/dfs" snapshot create "$second/pg" running
await_transactions
kill $job
wait $job 2>/dev/null || true
check_postgres "$mnt/pg/data"
echo "$done_ transactions, $kills kills, every page sound"

say "PostgreSQL from a snapshot"
"$bin/dfs" clone "$mnt/pg/.snapshots/running" "$mnt/pg-clone"
rm "$mnt/pg-clone/data/postmaster.pid"
start_postgres "$mnt/pg-clone/data"
recovered=$(transactions)
[ "$recovered" -ge "$before_snapshot" ] || die "the snapshot has $recovered of $before_snapshot transactions"
[ "$recovered" -lt "$count" ] || die "the snapshot has transactions that followed it"
check_postgres "$mnt/pg-clone/data"
echo "$recovered transactions recovered, of which $before_snapshot were committed before the snapshot"

# --- SQLite ---
for journal in delete wal; do
  say "SQLite, journal_mode $journal"
  mkdir "$mnt/$journal"
  db=$mnt/$journal/db
  sqlite3 "$db" "pragma journal_mode=$journal; create table t (who int, n int, filler text, primary key (who, n))" >/dev/null
  # Its log needs memory that its users share: one mount. With rollback journals locks alone are enough, on two.
  others=$second/$journal/db
  [ $journal = delete ] || others=$db
  committed=()
  kills=0
  for who in 0 1 2 3; do
    at=$db
    [ $((who % 2)) = 0 ] || at=$others
    # After each commit the number of it: what was told is there afterwards.
    {
      echo '.timeout 120000'
      echo 'pragma synchronous=full;'
      # SQLite asks for its lock time and again, and who has it takes it again at once: pauses let the others in.
      for n in $(seq 100000); do
        printf '%s\n' "begin immediate; insert into t values ($who, $n, hex(randomblob(300))); commit; select $n;" '.shell sleep 0.05'
      done
    } | sqlite3 -bail "$at" >"$work/sqlite.$who" 2>"$work/sqlite.$who.err" & committed+=($!)
    jobs_of+=($!)
  done
  strike
  # Who asks for a lock time and again can come late on a slow machine.
  for who in 0 1 2 3; do
    timeout 60 sh -c 'until grep -qE "^[0-9]+$" "$1"; do sleep 0.1; done' - "$work/sqlite.$who" ||
      die "$who has committed nothing for a minute: $(cat "$work/sqlite.$who.err")"
  done
  snapshotted=()
  for who in 0 1 2 3; do snapshotted+=("$(grep -E '^[0-9]+$' "$work/sqlite.$who" | tail -n 1)"); done
  "$bin/dfs" snapshot create "$mnt/$journal" running
  # Killed within a transaction.
  for job in "${committed[@]}"; do kill -0 "$job" 2>/dev/null || die "SQLite: $(cat "$work"/sqlite.*.err)"; kill -9 "$job"; wait "$job" 2>/dev/null || true; done
  all=0
  for who in 0 1 2 3; do
    last=$(grep -E '^[0-9]+$' "$work/sqlite.$who" | tail -n 1)
    there=$(sqlite3 -cmd '.timeout 60000' "$others" "select count(*) from t where who = $who and n <= $last")
    [ "$there" = "$last" ] || die "SQLite, $journal: $there of $last committed rows of $who are there"
    all=$((all + last))
  done
  [ "$(sqlite3 -cmd '.timeout 60000' "$db" 'pragma integrity_check')" = ok ] || die "SQLite, $journal: damaged"
  echo "$all commits, $kills kills, all there, integrity_check ok"
  "$bin/dfs" clone "$mnt/$journal/.snapshots/running" "$mnt/$journal-clone"
  for who in 0 1 2 3; do
    there=$(sqlite3 "$mnt/$journal-clone/db" "select count(*) from t where who = $who and n <= ${snapshotted[who]}")
    [ "$there" = "${snapshotted[who]}" ] || die "SQLite, $journal: the snapshot has $there of ${snapshotted[who]} rows of $who"
  done
  [ "$(sqlite3 "$mnt/$journal-clone/db" 'pragma integrity_check')" = ok ] || die "SQLite, $journal: the snapshot is damaged"
  echo "the snapshot has every earlier commit, integrity_check ok"
done

# --- git ---
say "git"
kills=0
git init -q "$mnt/repo"
git -C "$mnt/repo" config user.name dfs
git -C "$mnt/repo" config user.email dfs@localhost
(
  n=0
  while [ ! -e "$work/enough" ]; do
    n=$((n + 1))
    for f in 1 2 3; do head -c 20000 /dev/urandom | base64 >"$mnt/repo/f$(((n + f) % 20))"; done
    git -C "$mnt/repo" add -A
    git -C "$mnt/repo" commit -q -m "$n"
    [ $((n % 20)) != 0 ] || git -C "$mnt/repo" gc -q
    echo $n >"$work/commits"
  done
) & job=$! jobs_of+=($!)
strike
touch "$work/enough"
wait $job || die "git failed"
[ "$(git -C "$second/repo" rev-list --count HEAD)" = "$(cat "$work/commits")" ] || die "commits are missing"
git -C "$second/repo" fsck --full --strict 2>&1 | grep -v '^dangling\|^notice' && die "git finds damage"
git clone -q "$second/repo" "$work/clone"
echo "$(cat "$work/commits") commits, $kills kills, fsck clean on the other mount"
say "all sound"
