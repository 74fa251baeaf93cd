//! Runs whose source is, contains or lies inside the target of an unfinished run.

use super::Sites;
use super::interruptions::TRIGGER;

const FUNCTIONS: &str = r#"
# stop [OPTION...]: interrupts a run after it has removed the old names, and before it adds the new ones.
stop() { fails interrupted at copying 0 'kill -TERM $PPID; sleep 0.2' "$@"; }
# back SOURCE NAME: mirrors to a directory at site 1.
back() { dfs mirror run "$1" "$MNT/$2"; }
take() { dfs snapshot create "$@" >/dev/null; }
"#;

#[test]
fn restore_uses_the_last_complete_copy() {
    let sites = Sites::new(&[], &[]);
    sites.run(&[TRIGGER, FUNCTIONS, r#"mkdir sub "$T"; put sub/gone 1; put sub/kept 1; fill table 1; snap one
        # After an unfinished first run, a snapshot from before the mirror is no backup either.
        take "$T" before; stop; take "$T" first; fails 'has no complete copy' back "$T" all; test ! -e "$MNT/all"
        mirror; take "$T/sub" idle; says 'Copied idle' back "$T/sub" early

        rm sub/gone; put sub/kept 2; put sub/new 2; mv table moved; snap two; stop
        for dir in "$BACKUP/mnt" "$T" "$T/sub"; do take "$dir" during; done
        says 'using the last complete copy one' back "$T" all; same "$S/.snapshots/one" "$MNT/all/.snapshots/one"
        says 'using the last complete copy one' back "$T/sub" part; same "$S/.snapshots/one/sub" "$MNT/part/.snapshots/one"
        for dir in all part; do says 'one equals' dfs mirror verify "$MNT/$dir"; done
        fails 'copy: it is the target of a mirror' back "$BACKUP/mnt" outer; is 0 json '.snapshots | length' snapshot list "$MNT/outer"

        # The promotion saves the unfinished run in the newest snapshot. Later snapshots are ordinary ones.
        dfs mirror promote "$T"; says 'one, is up to date' back "$T" all; says 'one, is up to date' back "$T/sub" part
        put "$T/sub/work" 3; take "$T/sub" own; take "$T" own
        back "$T" all; same "$T/.snapshots/own" "$MNT/all/.snapshots/own"
        back "$T/sub" part; same "$T/sub/.snapshots/own" "$MNT/part/.snapshots/own"

        # The changes that an overwrite has saved are no copy, although no run was unfinished then.
        mirror --overwrite; put "$T/stray" 4; stop --overwrite; back "$T" all; same "$S/.snapshots/two" "$MNT/all/.snapshots/two"

        # A fail-back marks its target before it changes anything.
        put unsent 5; (RUN=(dfs mirror run "$T" "$S"); exits 137 '' at restoring 0 'kill -9 $PPID' --overwrite)
        says 'last copy is overwritten-' dfs mirror promote "$S"; is 5 cat unsent"#].concat());
}
