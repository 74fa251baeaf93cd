//! Detection and enforcement of encryption at rest. A fake sysfs tree stands in for dm-crypt, which this kernel may lack.
//! `scripts/test-encryption.sh` uses the real one.

use super::Site;

/// Defines the commands that build the tree.
const SYSFS: &str = r#"
# device NAME DM_UUID [LOWER...]
device() {
  local dir=$PWD/sys/devices/$1 lower
  mkdir -p $dir/slaves $dir/dm $dir/part; touch $dir/part/partition
  [ -z "$2" ] || echo "$2" > $dir/dm/uuid
  for lower in "${@:3}"; do ln -s ../../$lower $dir/slaves/${lower/\//-}; done
}
# on DIR DEVICE: puts a mounted filesystem on a device.
on() { ln -sfT $PWD/sys/devices/$2 sys/block/$(mountpoint -d $1); }
"#;

/// Creates a site with the filesystems `luks` and `plain`.
fn site() -> Site {
    let site = Site::empty();
    site.0.disk("luks", 2000);
    site.0.disk("plain", 300);
    site.sh(&format!(
        "{SYSFS}mkdir -p sys/block; mount --bind sys/block /sys/dev/block
        device sda ''; device crypt CRYPT-LUKS2-0123-crypt sda/part; on luks crypt; on plain sda/part"
    ));
    site
}

#[test]
fn directory_is_encrypted_only_if_every_path_to_a_disk_is() {
    site().sh(&format!(
        r#"{SYSFS}create() {{ dfs cluster create --require-encryption --data "$1"; }}
        accepts() {{ on plain $1; create plain/new/data > /dev/null; rm -r plain/new; }}
        refuses() {{ on plain $1; exits 1 "$2" create plain/new/data; test ! -e plain/new; }}
        device luks1 CRYPT-LUKS1-0123-a sda; device random CRYPT-PLAIN-b sda
        device md '' luks1 random/part; device lv LVM-a md/part; device lower LVM-b sda; device above CRYPT-LUKS2-0123-c lower
        for name in crypt crypt/part lv above; do accepts $name; done
        device half '' crypt sda/part; device on-half LVM-c half; device integrity CRYPT-INTEGRITY-0123-d sda
        device named LVM-CRYPT-LUKS2- sda; mkdir sys/devices/odd; device plain-and-odd '' odd sda; device crypt-and-odd '' odd crypt
        for name in sda sda/part lower on-half integrity named plain-and-odd; do refuses $name 'plain/new/data is not encrypted'; done
        for name in crypt-and-odd missing; do refuses $name 'it is unknown whether'; done

        on plain sda; ln -s ../plain luks/link; ln -s ../plain/none luks/dangling; mkdir memory; mount -t tmpfs tmpfs memory
        exits 1 'is not encrypted' create luks/link/data
        for path in luks/dangling luks/new/../../plain/data memory/data; do exits 1 'it is unknown whether' create $path; done
        [ "$(ls plain)" = lost+found ]; umount memory"#
    ));
}

#[test]
fn nothing_is_written_to_a_plain_disk_where_encryption_is_required() {
    let mut site = site();
    site.sh("for name in m1 m2 m3 cs; do mkdir luks/$name; ln -s luks/$name $name; done; mkdir cs/disk plain/disk");
    site.create("--require-encryption --audit-log audit");
    site.grow("--require-encryption");
    site.sh(
        r#"join chunkserver cs-state; join client client; mkdir -p etc/dfs
        printf '%s\n' 'master = "m1"' 'admin = "off"' 'require-encryption = true' 'disk = ["cs/disk", "plain/disk"]' > etc/dfs/chunkserver-a.toml"#,
    );
    let server = "echo $$ > cs.pid; DFS_STATE_DIR=$PWD/cs-state exec dfs-chunkserver --config etc/dfs/chunkserver-a.toml --port-file cs.port";
    site.sh(&format!("exits 1 'plain/disk is not encrypted' bash -c '{server}'"));
    // A server that has a disk in use starts without the new one.
    site.0.start("cs", &format!("{server} --disk cs/disk"), "test -s cs.port");
    site.0.stop("cs");
    site.0.start("cs", server, "test -s cs.port");
    site.0.mount(
        "mnt",
        "--master m1 --credential client/client.credential -o cachedir=$PWD/plain/cache,require-encryption",
    );
    site.sh(&format!(
        r#"{SYSFS}refused() {{ exits 1 'is not encrypted: ' "$@" --require-encryption; }}
        echo secret > mnt/file; sync mnt/file; says secret cat mnt/file
        eventually says 'plain/disk is not encrypted' admin server list
        kill -HUP $(cat cs.pid); eventually grep -q 'cannot add a disk: .*plain/disk is not encrypted' cs.log
        eventually says 'is not encrypted' dfs cache mnt
        admin backup --require-encryption luks/backup
        refused admin backup plain/backup
        refused dfs restore luks/backup --to plain/restored
        refused dfs recover --from-servers --disk cs/disk --to plain/recovered
        refused dfs recover --from-servers --server m1 --scratch plain
        refused dfs rebuild-namespace --disk cs/disk --to plain/rebuilt
        admin token create --role master --output token; refused dfs join --token-file token --data plain/joined
        refused dfs-master run --data plain
        refused dfs-master run --data m1/data --audit-log $PWD/plain/audit
        exits 1 'error    disk plain/disk: is not encrypted' admin doctor --etc etc
        exits 1 "warning  disk cache $PWD/plain/cache: is not encrypted" admin doctor --etc etc
        [ "$(echo plain/* $(ls -A plain/disk))" = 'plain/disk plain/lost+found' ]

        masters() {{ admin --json status | jq -c '[.master_resources[].resources.encrypted]'; }}
        disks() {{ admin --json server list | jq -c '[.. | objects | select(.path? == "cs/disk").encrypted]'; }}
        eventually says '[true,true,true]' masters; eventually says '[true]' disks
        on luks sda; eventually says '[false]' disks"#
    ));
    // Without the disk that it was using, the server would lose its replicas.
    site.0.stop("cs");
    site.sh(&format!(
        "{SYSFS}on plain crypt; exits 1 'cs/disk is not encrypted' bash -c '{server}'; on luks crypt"
    ));
    site.0.start("cs", server, "test -s cs.port");
    site.sh("test -e plain/disk/disk.json; eventually says working dfs cache mnt");
    site.0.stop("m3");
    site.sh(&format!("{SYSFS}on plain sda"));
    site.start_master("m3", "--audit-log $PWD/plain/audit");
    site.sh(r#"masters() { admin --json status | jq -c '[.master_resources[].resources.encrypted] | sort'; }
        eventually says '[false,true,true]' masters"#);
}
