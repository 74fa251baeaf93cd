//! Protection yields only to an authority at least as high as the one that set it.

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

/// Each function runs `dfs` with one authority. The user goes through the mount.
const AUTHORITIES: &str = r#"
root() { dfs "$@"; }
user() { as 5001 env -u DFS_CREDENTIAL dfs "$@"; }
"#;

#[track_caller]
fn run(script: &str) {
    let cluster = Cluster::shared_production();
    let admin = format!("admin() {{ dfs --credential {} \"$@\"; }}", cluster.admin_credential().display());
    Shell::for_users(&cluster).run(&format!("{admin}{AUTHORITIES}{script}"));
}

#[test]
fn snapshots_schedules_and_quotas_yield_to_no_lower_authority() {
    run(r#"for pair in 'root user root' 'admin user administrator' 'admin root administrator'; do
          read -r high low who <<<"$pair"; d=$high-$low; install -d -o 5001 -g 5001 $d; as 5001 sh -c "echo thesis > $d/f"
          # The lower authority takes the schedule's next name in advance.
          today=daily-$(date -u +%F); $low snapshot create $d $today
          $high snapshot create $d manual; $high snapshot schedule $d --daily 14; $high quota set $d --bytes 1G
          eventually test -e $d/.snapshots/$today.2
          for command in "remove $d manual" "remove $d $today.2" "schedule $d --off" "schedule $d --daily 1"; do
            fails "$who, so this needs" $low snapshot $command
          done
          $low snapshot remove $d $today; as 5001 rm $d/f; $low snapshot restore $d manual; is thesis cat $d/f
          $high snapshot remove $d manual; $high snapshot schedule $d --off
          # The lower authority's own schedule leaves the earlier one's snapshots alone.
          $low snapshot schedule $d --daily 1; $low snapshot schedule $d --off; fails "$who" $low snapshot remove $d $today.2
        done
        for command in 'remove admin-root' 'set admin-root --bytes 1T'; do fails 'admin credential' root quota $command; done
        root quota set admin-root --bytes 1G; fails administrator root quota remove admin-root
        admin quota remove admin-root; root quota set admin-root --bytes 1T; root quota remove admin-root"#);
}

#[test]
fn retention_yields_to_no_lower_authority() {
    run(r#"keep() { json .keep_s trash list "$1"; }
        install -d -o 5001 -g 5001 free; as 5001 touch free/f; as 5001 rm free/f; user trash purge free; user trash set free --keep off
        for pair in 'root user root' 'admin user administrator' 'admin root administrator'; do
          read -r high low who <<<"$pair"; d=$high-$low; install -d -o 5001 -g 5001 $d $d/{early,sub}
          user trash set $d/early --keep off; $high trash set $d --keep 2h; is 7200 keep $d/early
          for command in "$d --keep off" "$d --keep inherit" "$d --keep 1h" "$d/sub --keep off" "$d/sub --keep 7199s"; do
            fails "$who, so this needs" $low trash set $command
          done
          $low trash set $d --keep 3h; fails "$who" $low trash set $d --keep 1s
          $low trash set $d/sub --keep 7d; $low trash set $d/sub --keep 3h
          as 5001 sh -c "echo thesis > $d/sub/f; rm $d/sub/f; mv $d/sub free/$d"
          fails "$who, so this needs" $low trash purge free/$d
          user trash restore free/$d/f --to $d/f; as 5001 rm $d/f; says 'Purged 1 entry' $high trash purge $d
          $high trash set $d --keep inherit; $low trash set $d --keep off
        done"#);
}
