//! Disks with different filesystems in one cluster: compression on btrfs, and what the reports say about features and space.

use std::time::Duration;

use dfs_tests::admin;
use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock;
use dfs_tests::real::volume::{FsKind, Volume};
use tempfile::TempDir;

use crate::shell::Shell;

/// The first disk of the cluster is `$disks/1`.
const PRELUDE: &str = r#"
data_bytes() { sync -f $disks/1; btrfs filesystem df -b $disks/1 | sed -n 's/^Data.*used=//p'; }
read_bytes() { echo $(($(awk '{ print $3 }' /sys/block/$(basename $(findmnt -no SOURCE $disks/1))/stat) * 512)); }
has_read() { [ $(read_bytes) -ge $1 ]; }
# leave N MIB: fills a disk until its server accepts only that much.
leave() { rm -f $disks/$1/filler; sync -f $disks/$1; fallocate -l $(($(stat -f -c '(%a - %b * 6 / 100) * %S' $disks/$1) - ($2 << 20))) $disks/$1/filler; }
place() { json .disks.shortfall.place status; }
"#;

/// A production cluster whose servers each have a filesystem of their own. The fields are dropped in this order.
struct Rig {
    cluster: Cluster,
    _volumes: Vec<Volume>,
    disks: TempDir,
}

impl Rig {
    fn up(kinds: &[FsKind], options: &[&str]) -> Rig {
        let disks = TempDir::with_prefix_in("dfs-test.", "/var/tmp").unwrap();
        let volume = |(n, kind): (u8, &FsKind)| {
            let at = disks.path().join(n.to_string());
            Volume::create(*kind, &at.with_extension("img"), 400 << 20, &at).unwrap()
        };
        let volumes = (1..).zip(kinds).map(volume).collect();
        let cluster = Cluster::production(&[&["--servers", &kinds.len().to_string()], options].concat());
        let rig = Rig { cluster, _volumes: volumes, disks };
        rig.run(&format!(
            "for n in $(seq {}); do
                 disk=$LOCAL/cluster/cs$n/disk; dfs dev stop --dir $LOCAL/cluster cs$n
                 mv $disk $disks/$n; ln -s $disks/$n/disk $disk; dfs dev start --dir $LOCAL/cluster cs$n
             done
             eventually is $n json .disks.count status",
            kinds.len()
        ));
        rig
    }

    #[track_caller]
    fn run(&self, script: &str) {
        let (disks, masters) = (self.disks.path().display(), self.cluster.master_addrs());
        let shell = Shell::new(&self.cluster).with_credential(self.cluster.admin_credential());
        shell.run(&format!("disks={disks}; export DFS_MASTER={masters}{PRELUDE}{script}"));
    }
}

#[test]
fn class_on_btrfs_compresses_a_directory_whose_repair_would_expand() {
    let kinds = [FsKind::Btrfs, FsKind::Btrfs, FsKind::Xfs, FsKind::Ext4];
    let rig = Rig::up(&kinds, &["--classes", "compressed,compressed,plain,plain"]);
    rig.run(
        r#"says '4 on chunk servers, 3 with reflinks, 2 with compression' dfs status
        is 'yes yes,yes yes,yes no,no no,' eval "dfs server list | awk '\$3 == \"good\" { printf \"%s %s,\", \$10, \$11 }'"
        awk 'BEGIN { for (n = 0; n < 1200000; n++) printf "%d,2026-01-%02d,user%d,%.2f,ok\n", n, n % 28, n * 7 % 1000, rand() * 100 }' > $LOCAL/csv
        before=$(data_bytes); cp $LOCAL/csv $disks/1/local; locally=$(($(data_bytes) - before))
        [ $locally -lt $(($(stat -c %s $LOCAL/csv) / 2)) ]

        install -d -o 5001 logs; dfs goal set . 2 --class plain; dfs goal set logs 2 --class compressed
        before=$(data_bytes); as 5001 dd of=logs/csv bs=1M conv=fsync status=none < $LOCAL/csv; fill other 10
        used=$(($(data_bytes) - before)); echo "$used bytes through dfs, $locally locally"
        [ $((used * 10)) -le $((locally * 11)) ]; [ $((used * 10)) -ge $((locally * 9)) ]

        # The latency probe, and a scrub of cached files, read the device.
        eventually has_read $(($(read_bytes) + 8192))
        find $disks/1/disk -type f -exec cat {} + > /dev/null; before=$(read_bytes)
        dfs scrub start --wait; has_read $((before + used * 9 / 10)); cmp logs/csv $LOCAL/csv

        # The other class has room for the compressed size of 40 MB, but not for its logical size.
        is null place; leave 3 15; leave 4 15
        eventually is 'on the other servers' place; says 'is lost, only ' dfs status"#,
    );
    // A busy master omits the cluster's metrics.
    clock::retry(Duration::from_secs(60), "the shortfall's metric", || {
        let leader = rig.cluster.dev("admin", &[&rig.cluster.leader()]);
        let metrics = admin::get(leader.trim(), "/metrics").unwrap().body;
        let value = metrics.lines().find_map(|line| line.strip_prefix("dfs_master_repair_shortfall_bytes "));
        if value.is_some_and(|value| value != "0.0") { Ok(()) } else { Err(metrics) }
    });
    rig.run(
        r#"leave 4 60; eventually is null place

        mkdir -p $LOCAL/etc/dfs
        printf 'master = "%s"\ndisk = ["%s/1", "%s/3", "%s/4"]\n' $DFS_MASTER $disks $disks $disks > $LOCAL/etc/dfs/chunkserver-a.toml
        features() { { dfs doctor --etc $LOCAL/etc || true; } | grep -oE '^\w+ +(reflinks|compression) on [^:]*' | tr -s ' ' | paste -sd,; }
        is "ok compression on $disks/1,warning reflinks on $disks/4" features
        mount -o remount,compress=no $disks/1
        is "warning compression on $disks/1,warning reflinks on $disks/4" features
        eventually is 1 json .disks.compressing status"#,
    );
}
