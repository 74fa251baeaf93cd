//! The reports on where the space goes, against `find`, and the names of busy files that were deleted.

use std::os::unix::fs::lchown;

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

/// `$LOCAL/mark` separates the old inodes from the new ones.
const ORACLES: &str = r#"
age() { echo "$(($(date +%s%3N) - $(date -r "$LOCAL/mark" +%s%3N)))ms"; }
# count FIND_ARGS...: prints the inodes, length and bytes.
count() {
  find "$@" -printf '%i %y %s %b\n' | sort -u | awk '{ n++ } $2 == "f" { l += $3; b += $4 * 512 } END { printf "%d %d %d\n", n, l, b }'
}
old() { count "$@" ! -cnewer "$LOCAL/mark"; }
rows='.paths[] | "\(.path) \(.unchanged // . | "\(.inodes) \(.length) \(.bytes)")"'
# largest COUNTER FIND_ARGS...: prints the rows of these directories, largest first.
largest() { find "${@:2}" -type d | while read -r dir; do echo "$dir $($1 "$dir")"; done | sort -k4,4nr -k1,1; }
# owners U|G: prints the ID, inodes and bytes of each owner.
owners() {
  find . -printf "%i %y %b %$1\n" | sort -u |
    awk '{ n[$4]++ } $2 == "f" { b[$4] += $3 * 512 } END { for (id in n) printf "%d %d %d\n", id, n[id], b[id] }' | sort -n
}
listed() { json '.quotas | sort_by(.id)[] | "\(.id) \(.inodes) \(.bytes)"' quota list "$@"; }
"#;

#[test]
fn space_reports_equal_find_and_leave_grants_alone() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::new(&cluster);
    let run = |script: &str| shell.run(&format!("{ORACLES}{script}"));
    // `wide` takes two pages of a walk, with a name of one file in each. The owners take two pages of their list.
    run(r#"install -d -o 5001 -g 5001 t t/ann; install -d -o 5002 -g 5002 t/bob; mkdir team
        dfs quota set t --bytes 1G; setfacl -d -m g:5004:rx t/ann
        export -f fill
        as 5001 bash -ec 'cd t/ann; mkdir -p a/deep b wide; fill a/deep/f 5; fill b/f 2; fill b/edited 1; fill wide/first 1
          ln a/deep/f a/deep/same; truncate -s 1G b/sparse; ln -s $(seq 8200) wide; ln wide/first wide/last; fill gone 1; rm gone'
        as 5002 bash -ec 'cd t/bob; mkdir -m 700 private; mkdir private/secret; fill private/secret/f 3; fill f 1'
        dfs snapshot create t s"#);
    for id in 1..=520 {
        lchown(cluster.path(&format!("t/ann/wide/{id}")), Some(6000 + id), Some(7000 + id)).unwrap();
    }
    run(r#"dfs sync .; sleep 0.1; touch "$LOCAL/mark""#);
    du_ignores_a_stopped_holder(&cluster);
    // A command must start within this gap after its age was computed.
    run(r#"until [ "$(age | tr -d ms)" -gt 4000 ]; do sleep 0.1; done
        fill t/bob/new 12; chmod 600 t/ann/b/edited; dfs quota set --user 5009 --bytes 1G"#);

    run(r#"is "$(largest count t | sed -n 1,5p)" json "$rows" du t --top 4
        is "$(largest count t)" json "$rows" du t --top 99; is "t $(count t)" json "$rows" du t --top 0
        is "$(largest count t -maxdepth 1)" json "$rows" du t --top 9 --depth 1
        is "$(largest old t -maxdepth 1)" json "$rows" du t --older "$(age)" --depth 1
        is "$(largest old t | sed -n 1,4p)" json "$rows" du t --older "$(age)" --top 3
        is $'t/bob/new 0 0 0\nt/bob/f 1 1048576 1048576' json "$rows" du t/bob/new t/bob/f --older "$(age)"
        is "t $(count t)" json "$rows" du t --older 0s; says '0 B  ' dfs du t --older 180d
        exits 2 'missing a unit' dfs du --older 180; fails 'inside a snapshot' dfs du t/.snapshots/s --older 1d

        fails 'omits 1 directory: permission denied' as 5001 dfs du t --older 0s
        is "t $(count t ! -path 't/bob/private/*')" jq -r "$rows" <(as 5001 dfs --json du t --older 0s)
        for form in '--top 99' '--top 99 --older 0s'; do
          fails 't/bob/private: permission denied' as 5001 dfs du t $form
          is 0 awk '/secret/ { n++ } END { print n + 0 }' <(as 5001 dfs du t $form 2>&1)
        done
        says secret as 5002 dfs du t --top 99 --older 0s

        is "$( (owners U; echo 5009 0 0) | sort -n)" listed --users; is "$(owners G)" listed --groups
        is '[0,5001,5002]' json '[.quotas[:3][].id]' quota list --users
        fails 'only administrators and monitors' as 5001 dfs quota list --users

        ln t/bob/new t/ann/link; is "$(json "$rows" du t --depth 1)" json "$rows" du t --depth 1 --older 0s; rm t/ann/link"#);
    reports_follow_the_credential(&cluster);

    let leader = cluster.leader();
    run(&format!(
        r#"expected="t $(old t)" users=$(listed --users)
        repeat() {{ until [ -e "$LOCAL/stop" ]; do "$@"; done; "$@"; }}
        walk() {{ is "$expected" json "$rows" du t --older "$(age)"; }}
        repeat walk & walks=$!; repeat is "$users" listed --users & lists=$!
        sleep 0.3; dfs dev kill --dir "$LOCAL/cluster" {leader}; touch "$LOCAL/stop"
        wait $walks; wait $lists; is 't t/bob' json '[.paths[].path] | join(" ")' du t --top 1"#
    ));
}

/// A recall would wait for the stopped client until its session ends.
fn du_ignores_a_stopped_holder(cluster: &Cluster) {
    let holder = cluster.mount_process("holder", &cluster.master_addrs());
    Shell::new(cluster).run(&format!(
        r#"busy={}/team/busy n=0; mkdir $busy
        (exec 3> $busy/open; echo buffered >&3
        until [ -e "$LOCAL/enough" ]; do : > $busy/$((++n)); [ $n -lt 50 ] || : > "$LOCAL/begun"; sleep 0.01; done) &
        trap 'kill -CONT {pid}; touch "$LOCAL/enough"; wait' EXIT
        eventually test -e "$LOCAL/begun"; kill -STOP {pid}
        for form in '--depth 3' '--top 9' '--older 0s --depth 3'; do says team/busy timeout 10 dfs du team $form; done
        exits 124 '' timeout 1 dfs quota set team --inodes 1M"#,
        holder.root().display(),
        pid = holder.pid(),
    ));
    holder.unmount();
}

fn reports_follow_the_credential(cluster: &Cluster) {
    let with = |name, args: &[&str]| Shell::new(cluster).with_credential(cluster.join(name, args));
    with("monitor", &["--role", "monitor"]).run("says 5002 dfs quota list --groups");
    with("export", &["--role", "client", "--path", "/t/bob", "--squash", "none"]).run(
        "fails 'only administrators' dfs quota list --users; says secret dfs du t/bob --top 9 --older 1d
        fails export dfs du t --top 9; fails export dfs du t/ann --older 1d",
    );
    with("squashed", &["--role", "client", "--squash", "5001:5001"]).run(
        "fails 'only administrators' dfs quota list --groups; fails 'omits 1 directory' dfs du t --older 1d
        fails 'permission denied' dfs du t/bob/private/secret --older 1d",
    );
}

#[test]
fn du_counts_the_queued_changes_of_its_own_mount() {
    let cluster = Cluster::shared_production();
    let behind = cluster.mount_again_with("writebehind");
    for mount in [&cluster.mount(), &behind.0] {
        Shell::new(&cluster).at(mount).run(
            r#"dir=$(mktemp -dp .); chown 5001 $dir; dfs quota set $dir --bytes 1G
            as 5001 bash -ec 'cd $0; for n in {1..10}; do mkdir $n; for f in {0..8}; do echo text > $n/$f; done; dfs --json du; done' $dir |
              is "$(seq 10 | awk '{ print $1 * 10 + 1, $1 * 45 }')" jq -r '.paths[0] | "\(.inodes) \(.length)"'"#,
        );
    }
}

#[test]
fn busy_deleted_file_is_not_shown_as_the_root() {
    let cluster = Cluster::shared_production();
    Shell::new(&cluster).with_credential(cluster.admin_credential()).run(&format!(
        r#"root={}; export DFS_MASTER=$(address)
        mkdir kept lost; dfs trash set lost --keep off; fill kept/f 1; fill lost/f 1; dfs snapshot create lost s
        fill lost/g 1; exec 5< kept/f 6< lost/g 7< lost/.snapshots/s/f; unnamed=$(stat -c %i lost/g); rm kept/f lost/f lost/g
        is_listed() {{
          for _ in 1 2 3; do dd if=/dev/fd/$1 of=/dev/null bs=1M iflag=direct status=none; done
          says "$2" json '.chunks[].path' heat list -n 1000; says "$2:0" dfs heat list -n 1000
        }}
        eventually is_listed 5 "$root/kept/f (deleted)"
        eventually is_listed 6 "/.../inode $unnamed (deleted or unnamed)"
        eventually is_listed 7 /s/f
        chunk=$(json ".chunks[] | select(.path == \"$root/kept/f (deleted)\").chunk" heat list -n 1000)
        is "$root/kept/f (deleted)" json .path chunk explain $chunk"#,
        cluster.root()
    ));
}
