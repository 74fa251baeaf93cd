//! Kills of the command and of either leader in every step of a run.

use super::Sites;

/// `at STEP SENDS COMMAND [OPTION...]` runs the mirror, and the command at that point: see `trigger.c`.
pub(super) const TRIGGER: &str = r#"
gcc -shared -fPIC -Wall -Werror -o "$LOCAL/trigger.so" "$SCRIPTS/trigger.c"
at() {
  TRIGGER_STEP="step: $1" TRIGGER_SENDS=$2 TRIGGER_COMMAND=$3 RUST_LOG=dfs_mirror=info LD_PRELOAD=$LOCAL/trigger.so "${RUN[@]}" "${@:4}"
}
# churn NAME: makes every kind of change, so that each step has work, and takes a snapshot.
churn() {
  local n; mkdir -p a b new/$1; for n in 1 2 3 4 5 6; do put new/$1/$n $1; put a/gone-$1-$n $1; done; find . -name 'gone-*' ! -name "gone-$1-*" -delete
  mv a swap; mv b a; mv swap b; fill a/data 1; ln a/data b/link-$1; mv new/$1/1 a/moved-$1; snap $1
}
"#;

/// The sessions of a killed command hold its files until they expire.
pub(super) const SHORT_SESSIONS: &[&str] = &["--", "master", "--session-lease-ms", "4s"];

fn kill_at(points: &str) {
    let sites = Sites::new(SHORT_SESSIONS, SHORT_SESSIONS);
    sites.run(&format!(
        r#"{TRIGGER}
        churn first; exits 137 '' at copying 20 'kill -9 $PPID'; fails 'no complete copy' dfs mirror status "$T"; mirror; n=0
        for point in {points}; do
          echo "killed at $point" >&2; churn s$((++n)); exits 137 '' at "${{point%:*}}" "${{point#*:}}" 'kill -9 $PPID'
          is true copied '.incremental != false'; agrees s$n; is s$n json .last.name mirror status "$T"
        done
        agrees first; is $((n + 1)) json .copies mirror status "$T"

        # The unfinished snapshot and its base are gone, and renamed entries wait in the holding directory.
        churn lost; exits 137 '' at copying 0 'kill -9 $PPID'; dfs snapshot remove "$S" lost; snap found
        is '[false,true]' copied "[.incremental, .bytes_read < $(stat -c %s a/data) + 100]"; agrees found
        # A promotion undoes an unfinished run, also if it is interrupted itself.
        churn last; exits 137 '' at copying 10 'kill -9 $PPID'
        (RUN=(dfs mirror promote "$T"); exits 137 '' at restoring 0 'kill -9 $PPID'); fails 'add --overwrite' mirror
        says 'last copy is found' dfs mirror promote "$T"; is '' rsync -naHAXci --delete -O --filter='-x trusted.dfs.mirror*' "$S/.snapshots/found/" "$T/""#
    ));
    sites.target.assert_consistent();
}

#[test]
fn killed_run_is_continued_from_every_step() {
    kill_at("'checking the target:3' removing:8 copying:25 'checking for other:0' taking:0 recording:0");
}

#[test]
#[ignore = "scripts/test-long.sh runs it"]
fn killed_run_is_continued_from_many_points() {
    kill_at(
        "'checking the target':{0,6,12} removing:{0,2,4,6,10,14,18} copying:{0,3,6,9,12,16,20,30,40,50} 'checking for other':{1,2,4,6,8} recording:{1,2,3,4}",
    );
}

#[test]
fn run_survives_the_loss_of_either_leader_in_every_step() {
    let sites = Sites::new(&[], &[]);
    sites.run(&format!(
        r#"{TRIGGER}
        # Kills the leader, after starting the master that was killed before.
        depose() {{
          local masters; masters=$(dfs dev addr --dir "$1")
          [ ! -e "$1.dead" ] || dfs dev start --dir "$1" "$(<"$1.dead")"
          eventually leader "$masters" > "$1.dead"; dfs dev kill --dir "$1" "$(<"$1.dead")"; echo >> "$LOCAL/kills"
        }}
        leader() {{ dfs --json --master "$1" master list | jq -er 'select(all(.masters[]; .up)) | .masters[] | select(.role == "leader").name'; }}
        export -f depose leader eventually; churn first; mirror
        churn one; at '' 2 "depose $LOCAL/cluster"; agrees one
        churn two; at '' 2 "depose $BACKUP/cluster"; agrees two; agrees first; is 12 grep -c '' "$LOCAL/kills""#
    ));
    sites.target.assert_consistent();
}

#[test]
fn large_file_is_continued_after_a_lost_link_and_a_deleted_snapshot() {
    let sites = Sites::new(&[], &[]);
    sites.run(&format!(
        r#"{TRIGGER}
        put small one; snap one; mirror; fill large 40; snap two
        has_progress() {{ getfattr --only-values -n trusted.dfs.mirror-progress "$T/large" | jq -e '.offset > 3e6' >/dev/null; }}
        members=$(echo master{{1,2,3}} cs{{1,2,3}}); cd /
        fails "source's cluster does not respond" mirror --bwlimit 1MiB/s --timeout 6s & run=$!
        eventually has_progress; for member in $members; do at_source pause $member; done
        wait $run || lost=$?; for member in $members; do at_source resume $member; done; test -z "${{lost:-}}"
        is '["unfinished","one"]' json '[.state, .last.name]' mirror status "$T"

        fails interrupted at copying 5 'kill -TERM $PPID' --bwlimit 1MiB/s
        put "$S/small" three; export S; at copying 8 'dfs snapshot remove $S two 2>/dev/null && dfs snapshot create $S three || true' --json > "$LOCAL/report"
        is '["three",true]' jq -c '.copied[-1] | [.snapshot, .bytes_read < 38 * 1048576]' "$LOCAL/report"; agrees three; is 'one three' copies"#
    ));
}

#[test]
fn uncommitted_data_of_a_killed_run_stays_out_of_later_holes() {
    let sites = Sites::new(&[], SHORT_SESSIONS);
    sites.run(
        r#"leader=$(json '.masters[] | select(.role == "leader").name' --master "$TARGET" master list)
        fill f 48; snap full; "${RUN[@]}" --bwlimit 8MiB/s & run=$!
        # Without its masters, the run can still write to the chunk. The commit of the size is lost with the leader.
        eventually is 1 json '.chunks | length' file info "$T/f"; masters=$(awk 1 "$BACKUP"/cluster/run/master?.pid)
        kill -STOP $masters; sleep 2.5; kill -9 $run $(<"$BACKUP/cluster/run/$leader.pid"); kill -CONT $masters || true; wait $run || true
        truncate -s 0 f; truncate -s 48M f; dfs snapshot remove . full; snap holes; mirror; agrees holes"#,
    );
}
