//! Mounts that come before their cluster.

use super::Site;

#[test]
fn mount_waits_for_the_cluster_only_if_told_to() {
    let mut site = Site::empty();
    site.create("");
    site.grow("");
    site.sh("join client state");
    ["m1", "m2", "m3"].into_iter().for_each(|name| site.0.stop(name));
    site.sh(
        r#"ln -s "$(command -v dfs-fuse)" mount.dfs; mkdir quick limited waiting later; touch later/stray
        (./mount.dfs m1 waiting -o retry=2; echo $? > waited) > waiting.log 2>&1 &
        exits 32 'cannot reach the master' ./mount.dfs m1 quick & quick=$!
        (exits 32 'cannot reach the master' ./mount.dfs m1 limited -o retry=12s; [ $SECONDS -ge 12 ]) & limited=$!
        says 'retrying in the background' ./mount.dfs m1 later -o bg
        says 'already retrying' ./mount.dfs m1 later -o bg
        wait $quick; wait $limited; [ ! -e waited ]; exits 32 '' mountpoint later
        exits 1 'not permitted' touch waiting/file; exits 1 'not permitted' touch later/file; touch limited/file"#,
    );
    ["m2", "m3"].into_iter().for_each(|name| site.start_master(name, ""));
    site.sh(
        r#"eventually mountpoint -q later; eventually says 0 cat waited; mkdir waiting/dir; test -d later/dir
        [ "$(findmnt -n later | wc -l)" = 1 ]; umount later waiting; touch waiting/file; test -e later/stray
        exits 32 'requires a credential' ./mount.dfs m2 quick -o bg,credential=none"#,
    );
}

#[test]
fn generator_lifts_the_timeout_of_entries_that_do_not_block_the_boot() {
    let generator = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/systemd/dfs-fstab-generator");
    let table = Site::empty().sh(&format!(
        "printf '%s\\n' '# m /no dfs bg' 'm /plain dfs _netdev' 'm /auto dfs nofail,x-systemd.automount' 'n:/ /nfs nfs bg' \
           'm /a dfs bg 0 0' 'm /b fuse.dfs retry=5,x-systemd.mount-timeout=9' > fstab
        mkdir early; SYSTEMD_FSTAB=fstab {generator} early early early; cat early/dfs.fstab"
    ));
    let expected = "m /a dfs bg,nofail,x-systemd.mount-timeout=infinity,_netdev 0 0\n\
                    m /b fuse.dfs retry=5,x-systemd.mount-timeout=9,_netdev\n";
    assert_eq!(table, expected);
}

#[test]
fn generator_writes_drop_ins_for_a_systemd_that_reads_only_etc_fstab() {
    let generator = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/systemd/dfs-fstab-generator");
    let written = Site::empty().sh(&format!(
        "printf '%s\\n' 'm /a dfs bg' 'm /b/c dfs _netdev,nofail' 'm /d dfs nofail,x-systemd.mount-timeout=9' > fstab
        mkdir early; export SYSTEMD_FSTAB=fstab
        unshare --mount sh -ec 'mount --bind /bin/false /lib/systemd/system-generators/systemd-fstab-generator
            {generator} early early early'
        grep -r Timeout early"
    ));
    assert_eq!(written, "early/b-c.mount.d/50-dfs.conf:TimeoutSec=infinity\n");
}

#[test]
fn generator_orders_network_mounts_after_the_local_servers() {
    let generator = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/systemd/dfs-fstab-generator");
    let ordered = Site::empty().sh(&format!(
        "printf '%s\\n' 'm /a dfs bg' 'm /b/c dfs _netdev' 'm /local dfs rw' 'n:/ /nfs nfs _netdev' > fstab
        mkdir early upper work; export SYSTEMD_FSTAB=fstab
        unshare --mount sh -ec 'mount -t overlay overlay -o lowerdir=/etc,upperdir=upper,workdir=work /etc
            rm -rf /etc/dfs; mkdir /etc/dfs; touch /etc/dfs/chunkserver-a.toml /etc/dfs/chunkserver-b.toml
            {generator} early early early'
        cd early; grep '^After=' */50-dfs-order.conf"
    ));
    let order =
        "50-dfs-order.conf:After=dfs-master.service dfs-chunkserver@a.service dfs-chunkserver@b.service";
    let expected = ["a.mount", "b-c.mount", "dfs-fuse@.service"].map(|unit| format!("{unit}.d/{order}\n"));
    assert_eq!(ordered, expected.concat());
}
