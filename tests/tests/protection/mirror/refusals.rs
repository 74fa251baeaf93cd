//! A run loses nothing at a target that is not what it expects.

use super::Sites;
use super::interruptions::TRIGGER;

#[test]
fn unsuitable_arguments_and_changed_targets_are_refused() {
    let sites = Sites::new(&[], &[]);
    _ = sites.source.join("squashed", &["--role", "client", "--path", "/project"]);
    _ = sites.target.join("reader", &["--role", "client", "--ro"]);
    sites.run(&format!(
        r#"{TRIGGER}
        fails 'has no snapshot' mirror; test ! -e "$T"; mkdir dir; put dir/f one; put g one; snap one
        fails 'squash none' dfs mirror run "$SOURCE" "$T" --source-credential "$LOCAL/squashed.credential"
        fails 'read-only' mirror --credential "$BACKUP/reader.credential"
        fails "starts at the credential's export" dfs mirror run "${{SOURCE}}project" "$T" --source-credential "$LOCAL/reader.credential"
        fails overlap dfs mirror run "$S" "$S/new"; test ! -e new; fails overlap dfs mirror run "$S" "$MNT" --overwrite
        fails 'file with --source-credential' dfs mirror run "$SOURCE" "$T" --source-credential none
        fails 'slash after the colon' dfs mirror run master1:project "$T"; fails 'live directory' dfs mirror run "${{SOURCE}}.snapshots/one" "$T" "${{RUN[@]:5}}"
        fails 'not on a dfs mount' dfs mirror run "$S" "$LOCAL"; exits 2 'unit' mirror --bwlimit 5

        # saved FILE: prints a file from the last snapshot of overwritten contents.
        saved() {{ cat "$T/.snapshots/$(json '[.snapshots[].name | select(startswith("overwritten"))][-1]' snapshot list "$T")/$1"; }}
        mkdir "$T"; put "$T/mine" 1; fails 'is not empty' mirror
        fails interrupted at copying 0 'kill -TERM $PPID; sleep 0.2' --overwrite; says 'last copy is overwritten-' dfs mirror promote "$T"
        mirror --overwrite; is 1 saved mine; agrees one

        # Each kind of change stops the next run, and restoring the copy by hand lets it go on.
        put g two; snap two
        for change in 'put dir/f other' 'rm g' 'mv dir d' 'chmod 700 .' 'setfattr -n user.a -v b g' 'touch dir'; do
          (cd "$T"; $change); fails 'was changed after its last copy one' mirror; dfs snapshot restore "$T" one
          touch -r "$T/.snapshots/one/dir" "$T/dir"
        done
        mirror; agrees two
        put "$T/dir/new" 2; chattr +i "$T/dir/new"; fails '(dir/new' mirror; is 0 copied '.bytes_read' --overwrite; is 2 saved dir/new
        same "$S/.snapshots/two" "$T"

        # A second run is locked out, and a change during a run stays out of the copies.
        put g three; snap three; export T; export -f fails exits put; printf -v AGAIN '%q ' "${{RUN[@]}}"
        fails 'another writer has changed the target (dir, dir/late)' \
          at copying 0 "fails 'is in use by process' $AGAIN; dfs mirror status $T | grep running; put $T/dir/late 3"
        is diverged json .state mirror status "$T"; fails 'during the last run' mirror
        # The same after a restore, which leaves no baseline for a diff.
        fails 'another writer has changed the target (dir, dir/later)' at copying 0 "put $T/dir/later 4" --overwrite; is 3 saved dir/late
        mirror --overwrite; is 4 saved dir/later; agrees three

        # Another directory, another cluster, and a copy that is gone.
        mkdir "$MNT/other" "$BACKUP/mnt/other"; dfs snapshot create "$MNT/other" s; dfs snapshot create "$BACKUP/mnt/other" s
        fails 'mirror of another directory' dfs mirror run "$MNT/other" "$T"
        fails 'mirror of another cluster' dfs mirror run "$BACKUP/mnt/other" "$T"
        dfs snapshot remove "$T" three; fails 'last copy three was deleted' mirror; mirror --overwrite; agrees three; agrees one
        dfs snapshot remove "$S" three; fails 'older than the last copy' mirror --repair; put "$T/mine" 4; fails 'older than' mirror --overwrite

        # An entry that would hide the copies stays out of them. Attributes may be at their limit before and after a change.
        mkdir -p .hidden/one; put .hidden/one/g forged; attributes() {{ python3 -c "import os; [os.setxattr('g', 'user.' + n, b'x' * s) for n, s in $1]"; }}
        attributes "[('a', 0)] + [(n, 65536) for n in 'bcdefghijklmnopq']"; snap four; mirror --overwrite
        attributes "[('q', 0), ('a', 65536)]"; mv -T .hidden .snapshots 2>/dev/null || {{ for name in one two four; do dfs snapshot remove . $name; done; mv -T .hidden .snapshots; }}
        snap five; says 'is not copied' mirror; is one cat "$T/.snapshots/one/g"; fails '.snapshots: never copied' dfs mirror verify "$T"
        mv .snapshots shown; snap six; mirror; agrees six"#
    ));
}

#[test]
fn overwrite_without_a_common_snapshot_keeps_no_foreign_data() {
    let sites = Sites::new(&[], &[]);
    sites.run(&[TRIGGER, r#"put f right; put g unchanged; mkfifo h; snap one
        # A first run notices another writer too, and keeps its progress. Removing a regular file could wait for the stopped run.
        fails 'another writer has changed the target (h)' at 'checking for other' 0 "rm $T/h"; is 0 copied .bytes_read --overwrite; agrees one

        forge() { touch -r "$T/f" "$LOCAL/time"; put "$T/f" wrong; touch -r "$LOCAL/time" "$T/f"; }
        forge; dfs snapshot remove . one; snap two; fails 'was changed' mirror; is true copied '.bytes_read <= 6' --overwrite; agrees two
        # Without a copy, any file may have been changed.
        forge; for name in one two; do dfs snapshot remove "$T" $name; done; is 16 copied .bytes_read --overwrite; agrees two

        # An unfinished overwrite does not change which copy is the last, although it returns the target to an older one.
        put f newer; snap three; mirror; dfs snapshot remove . three; snap four; forge
        fails interrupted at copying 0 'kill -TERM $PPID; sleep 0.2' --overwrite
        says 'last copy is three' dfs mirror promote "$T"; is newer cat "$T/f""#].concat());
}

#[test]
fn overwrite_recovers_from_a_wrong_copy_and_from_a_deleted_one() {
    let sites = Sites::new(&[], &[]);
    sites.run(&[TRIGGER, r#"put f right; snap one; at taking 0 "mkdir $T/foreign"; put "$T/stray" 1; put g new; snap two
        fails 'another writer has changed the target (foreign)' mirror --overwrite; mirror --overwrite --keep 1; agrees two

        put "$T/stray" 2; exits 137 '' at restoring 0 'kill -9 $PPID' --overwrite; says 'last copy is two' dfs mirror promote "$T"
        mirror --overwrite --keep 1; dfs snapshot remove "$T" two.2; fails interrupted at copying 0 'kill -TERM $PPID; sleep 0.2' --overwrite
        says 'last copy is overwritten-' dfs mirror promote "$T"; is new cat "$T/g"

        # An entry that every run leaves alone is not another writer's.
        mkdir -p "$T.seeded/.snapshots/old"; RUN[4]=$T.seeded; says 'hides the copies' mirror --overwrite"#].concat());
}

#[test]
fn export_inside_the_target_stops_only_hard_links_across_it() {
    let sites = Sites::new(&[], &[]);
    sites.run("mkdir -p team/dir outer; put team/dir/f 1; put outer/g 2; snap one; mirror");
    _ = sites.target.join("team", &["--role", "client", "--path", "/copy/team", "--ro"]);
    sites.run(
        r#"n=0
        for move in 'team/dir team/moved' 'outer team/inner' 'team/moved/f f'; do
          mv $move; snap s$((++n)); says 'an export at the target' mirror; agrees s$n
        done
        ln f team/link; snap linked; fails 'would cross the boundary of an export' mirror; agrees s3
        rm team/link; snap last; mirror; agrees last"#,
    );
}

#[test]
fn owner_of_the_source_cannot_delete_the_copies() {
    let sites = Sites::new(&[], &[]);
    _ = sites.target.join("users", &["--role", "client", "--squash", "none"]);
    sites.run(
        r#"chmod 755 "$BACKUP"; chown 5001 . "$BACKUP/users.credential"; put f one; snap one; mirror
        owner() { as 5001 dfs --credential "$BACKUP/users.credential" "$@"; }
        refused() { fails 'target of a mirror' owner "$@"; }
        refused snapshot delete "$T" one; refused snapshot create "$T" two
        refused snapshot restore "$T" one; refused trash set "$T" --keep off
        put f two; snap two; mirror --keep 1; is two copies

        dfs mirror promote "$T"; owner snapshot create "$T" own; owner snapshot delete "$T" own
        fails 'so this needs' owner snapshot delete "$T" two; is two copies"#,
    );
}
