//! Snapshots, clones and the writes after them with corrupt, paused, dead and full servers, in the production configuration.

use std::fs;

use dfs_tests::cluster::Cluster;
use dfs_tests::real::volume::{FsKind, Volume};
use dfs_tests::rot::packs::packed_on;
use dfs_tests::rot::{DATA_AT, SLOTS_AT, chunk_file, chunks_of, flip};
use tempfile::TempDir;

use crate::shell::Shell;

const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];

/// Every change goes to the mount and, as the oracle, to a local directory.
const FUNCTIONS: &str = r#"
dev() { dfs dev "$1" --dir "$LOCAL/cluster" "${@:2}" >/dev/null; }
both() { for dir in "$MNT/d" "$LOCAL/d"; do (cd "$dir"; as 5001 timeout 120 bash -ec "$1"); done; }
new() { as 5001 dd if=/dev/urandom of="$LOCAL/d/$1" bs="$2" count=1 iflag=fullblock status=none; as 5001 cp "$LOCAL/d/$1" "d/$1"; }
patch() { both "echo changed | dd of=$1 bs=8 seek=$2 oflag=seek_bytes conv=notrunc,fsync status=none"; }
snapshot() { dfs snapshot create d "$1" >/dev/null; cp -r "$LOCAL/d" "$LOCAL/$1"; }
free() { json "[.servers[] | select(.name == \"$1\") | .disks[].free_bytes] | add" --master "$(address)" server list; }
agrees() { diff -r d "$LOCAL/d"; for name; do diff -r "d/.snapshots/$name" "$LOCAL/$name"; done; }
"#;

pub(crate) fn run(cluster: &Cluster, script: &str) {
    Shell::new(cluster).with_credential(cluster.admin_credential()).run(&format!("{FUNCTIONS}{script}"));
}

/// Waits until every chunk has its goal, and the disks have no file of any other chunk than those of `dirs`.
fn wait_for_repair(cluster: &Cluster, dirs: &[&str]) {
    let files = dirs.iter().flat_map(|dir| fs::read_dir(cluster.path(dir)).unwrap());
    let chunks = files.flat_map(|file| chunks_of(cluster, &file.unwrap().path()));
    let known: String = chunks.map(|held| format!(" -e {:016x}", held.chunk)).collect::<Vec<_>>().concat();
    run(
        cluster,
        &format!(
            r#"strays() {{ find "$LOCAL"/cluster/cs?/disk/{{chunks,trash}}/ -name '*.chunk' | grep -v {known} || true; }}
            eventually is '' strays; eventually says '' dfs --master "$(address)" fsck"#
        ),
    );
    cluster.wait_for("the goals", |status| status["chunks_below_goal"] == 0);
}

#[test]
fn shared_chunks_stay_writable_with_corrupt_paused_and_dead_servers() {
    let cluster = Cluster::production(&[]);
    run(
        &cluster,
        "install -d -o 5001 d $LOCAL/d; dfs goal set d 2
        for name in write truncate punch block source; do new $name 1500K; done
        new small 5000; new paused 2M; snapshot one
        dfs clone d/source d/clone; chown 5001 d/clone
        as 5001 cp $LOCAL/d/source $LOCAL/d/clone
        for server in cs1 cs2 cs3; do dev stop $server; dev start $server; done",
    );
    let first_chunk = |name: &str| chunks_of(&cluster, &cluster.path(&format!("d/{name}"))).remove(0);
    for (name, at) in [("write", 0), ("truncate", 1), ("punch", 0), ("clone", 1)] {
        let held = first_chunk(name);
        for slot in SLOTS_AT {
            flip(&chunk_file(&cluster, &held.holders[at], held.chunk), slot + 200, 0).unwrap();
        }
    }
    let held = first_chunk("block");
    flip(&chunk_file(&cluster, &held.holders[0], held.chunk), DATA_AT + 5, 0).unwrap();
    let held = first_chunk("small");
    let packed = &packed_on(&cluster, &held.holders[1])[&held.chunk];
    flip(&packed.data_file, packed.data_at + 5, 0).unwrap();
    run(
        &cluster,
        "for name in write clone block small; do patch $name 100; done
        both 'truncate -s 70001 truncate; fallocate -p -o 5000 -l 1M punch'; agrees one",
    );
    // A new leader would delete the clones that were discarded so far only after the deletion delay.
    wait_for_repair(&cluster, &["d", "d/.snapshots/one"]);

    // The leader dies while it waits for a paused member's clone.
    let (paused, leader) = (first_chunk("paused").holders.remove(1), cluster.leader());
    run(
        &cluster,
        &format!(
            r#"chunks=$(status .chunks); dev pause {paused}; patch paused 100 & writer=$!
            has_begun() {{ [ "$(status .chunks)" -gt "$chunks" ]; }}
            eventually has_begun; dev kill {leader}; wait $writer; dev resume {paused}; dev start {leader}; agrees one"#
        ),
    );
    wait_for_repair(&cluster, &["d", "d/.snapshots/one"]);

    // The only replica of an open chunk is on a dead server, and an append waits for it.
    run(&cluster, "dfs goal set d 1; new single 100K; dfs goal set d 2");
    let dead = first_chunk("single").holders.remove(0);
    run(
        &cluster,
        &format!(
            "dev kill {dead}; dd if=$LOCAL/d/small of=d/single oflag=append conv=notrunc status=none & writer=$!
            dfs snapshot create d two; patch write 9; new other 1M
            dev start {dead}; wait $writer
            cmp -n 100K d/.snapshots/two/single $LOCAL/d/single; cat $LOCAL/d/small >> $LOCAL/d/single; agrees one"
        ),
    );
}

#[test]
fn write_after_a_snapshot_uses_other_servers_and_the_space_of_a_deleted_snapshot() {
    let images = TempDir::with_prefix_in("dfs-test.", "/var/tmp").unwrap();
    let volumes = SERVERS.map(|name| {
        let at = images.path().join(name);
        Volume::create(FsKind::Ext4, &at.with_extension("img"), 320 << 20, &at).unwrap()
    });
    let cluster = Cluster::production(&[]);
    for (name, volume) in SERVERS.iter().zip(&volumes) {
        let (disk, at) = (format!("$LOCAL/cluster/{name}/disk"), volume.path().display());
        run(&cluster, &format!("dev stop {name}; mv {disk} {at}; ln -s {at}/disk {disk}; dev start {name}"));
    }
    // Leaves less than the servers' reserve, and waits until the master knows.
    let fill = |name: &str| {
        let at = images.path().join(name);
        format!(
            "fallocate -l $(($(df -B1 --output=avail {0} | tail -1) - 8 * 2**20)) {0}/ballast
            eventually is 0 free {name};",
            at.display()
        )
    };
    run(
        &cluster,
        "install -d -o 5001 d $LOCAL/d; dfs goal set d 2
        new file 4M; new old 40M; snapshot one; both 'rm old'",
    );
    let holders = cluster.holders(&cluster.path("d/file"));
    run(&cluster, &format!("{} {} patch file 100; agrees one", fill(&holders[0]), fill(&holders[1])));

    let last = SERVERS.iter().find(|name| !holders.iter().any(|holder| holder == *name)).unwrap();
    run(
        &cluster,
        &format!(
            "{} eventually fails 'No space left' dd if=/dev/zero of=probe bs=1M count=20 conv=fsync
            dfs snapshot delete d one; new next 8M; agrees",
            fill(last)
        ),
    );
}
