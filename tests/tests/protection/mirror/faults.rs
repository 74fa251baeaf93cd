//! Runs beside full, dead and corrupt replicas at either site, and with an erasure-coded source.

use dfs_tests::cluster::Cluster;
use dfs_tests::rot::{DATA_AT, chunk_file, chunks_of, flip};

use super::Sites;
use super::interruptions::{SHORT_SESSIONS, TRIGGER};

/// Corrupts the first block of a file on that many of its replicas.
pub(super) fn corrupt(cluster: &Cluster, path: &str, replicas: usize) {
    let held = chunks_of(cluster, &cluster.path(path)).remove(0);
    for server in held.holders.iter().take(replicas) {
        flip(&chunk_file(cluster, server, held.chunk), DATA_AT + 5, 0).unwrap();
    }
}

#[test]
fn full_target_and_damaged_replicas_lose_no_copy() {
    let sites =
        Sites::of(Cluster::production(SHORT_SESSIONS), Cluster::production_on_empty_disk(SHORT_SESSIONS))
            .with_reader();
    sites.run(
        r#"fill kept 2; snap one; mirror; fill new 3; fill other 2; snap two
        dfs quota set "$T" --bytes 4M; fails 'a quota at the target is full' mirror; dfs quota remove "$T"
        fallocate -l $(($(df -B1 --output=avail "$BACKUP/cluster" | tail -1) - 300 * 2**20)) "$BACKUP/cluster/ballast"
        # The status counts a shared filesystem once, but each server measures it for itself.
        eventually is 0 json '[.servers[].disks[].free_bytes] | add' --master "$TARGET" server list
        fill more 2; snap three; fails "the target's cluster is full" mirror --keep 1; is one copies; agrees one
        rm "$BACKUP/cluster/ballast"; eventually is true json 'all(.servers[].disks[]; .free_bytes > 1e9)' --master "$TARGET" server list"#,
    );
    corrupt(&sites.source, "project/more", 1);
    sites.run(
        r#"at_target kill cs1; mirror; is 'one three' copies; at_target start cs1; agrees three
        at_source kill cs2; says equals dfs mirror verify "$T"; at_source start cs2"#,
    );
    sites.target.wait_for("the goals", |status| status["chunks_below_goal"] == 0);
    corrupt(&sites.target, "copy/kept", usize::MAX);
    sites.run(&[TRIGGER, r#"fails 'kept: unreadable at the target' dfs mirror verify "$T"; says equals dfs mirror verify "$T" --metadata-only
        # A plain run continues an interrupted repair.
        exits 137 '' at copying 0 'kill -9 $PPID' --repair; mirror; says 'three.2 equals' dfs mirror verify "$T"; agrees three three.2; fill lost 2; snap four"#].concat());
    corrupt(&sites.source, "project/lost", usize::MAX);
    sites.run(
        r#"fails 'lost: the source cannot read it' mirror; is three.2 json .last.name mirror status "$T"
        rm lost; snap five; says 'cannot finish the copy of four' mirror; agrees five

        # The same if the file's only server is gone.
        mkdir single; dfs goal set single 1; fill single/f 1; snap six; server=$(json '.chunks[0].members[0].name' file info single/f)
        at_source kill $server; fails 'single/f: the source' mirror --timeout 6s
        rm -r single; snap seven; says 'cannot finish the copy of six' mirror --timeout 6s; is seven json .last.name mirror status "$T""#,
    );
}

#[test]
fn coded_chunks_are_copied_and_verify_finds_every_kind_of_difference() {
    let options = ["--", "master", "--close-after", "1s"];
    let sites = Sites::new(&options, &options);
    sites.run(
        r#"mkdir "$T"; for dir in "$S" "$T"; do dfs goal set "$dir" --cold 2+1 --cold-after 0; done
        is_coded() { is true json '.chunks[0].stripe != null' file info "$1"; }
        fill coded 9; fallocate -p -o 1M -l 2M coded; sample tree; eventually is_coded coded; snap one; mirror
        eventually is_coded "$T/coded"; echo x | dd of=coded conv=notrunc status=none
        # The second fragment starts at 4.5 MiB.
        echo y | dd of=coded bs=1K seek=4700 conv=notrunc status=none; eventually is_coded coded; snap two
        is 8192 copied .bytes_read; agrees one; agrees two

        # A snapshot with the state of the last copy, but with other contents, stands for a faulty run.
        cd "$T"; state=$(getfattr --only-values -n trusted.dfs.mirror .snapshots/two); dfs snapshot remove . two
        keep_time() { touch -r "$1" "$LOCAL/time"; "${@:2}"; touch -r "$LOCAL/time" "$1"; }
        keep_time coded dd if=/dev/urandom of=coded bs=1 seek=2M count=8 conv=notrunc status=none
        cd tree; rm fifo; touch extra; chmod 700 empty; chown 1 null; truncate -s 1 sparse; setfacl -b sub/data; chmod 664 sub/data
        chattr +d locked/in; touch sub/deep/file; ln -sfn other sub/symlink; cp -a one two; mv two one; cd ..
        setfattr -n trusted.dfs.mirror -v "0x$(printf %s "$state" | od -An -vtx1 | tr -d ' \n')" .; dfs snapshot create . two
        dfs --json mirror verify "$T" > "$LOCAL/report" || test $? = 1
        is '["coded: data","tree: mtime","tree/empty: mode","tree/extra: only at the target","tree/fifo: missing at the target",'\
'"tree/locked/in: flags","tree/null: owner","tree/sparse: size","tree/sub: mtime","tree/sub/data: extended attributes or ACL",'\
'"tree/sub/deep/file: mtime","tree/sub/symlink: link target"]' \
          jq -c '[.differences[] | select(.difference != "hard links") | .path + ": " + .difference]' "$LOCAL/report"
        is 1 jq '[.differences[] | select(.difference == "hard links")] | length' "$LOCAL/report"
        mirror --repair; says equals dfs mirror verify "$T"; is '' rsync -naHAXci --delete --filter='-x trusted.dfs.mirror*' "$S/" "$T/""#,
    );
}
