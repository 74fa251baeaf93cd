//! Access control lists. For each user, commands have the same effect on a mount as in a local directory. A change by
//! one client applies on the others at once.

#![allow(clippy::disallowed_methods, reason = "programs write to a mount as they like")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use dfs_tests::cluster::{Cluster, sh};

/// Shell functions:
/// - `try PATH` prints which of five users may read, write, execute and enter it.
/// - `show PATH` prints its ACLs, mode and owner.
/// - `all DIRECTORY` prints the ACLs of a tree.
/// - `as UID GROUPS COMMAND` prints whether the command succeeds for that user.
const TOOLS: &str = r#"
    umask 022
    as() {
        who=$1 groups=$2; shift 2
        if setpriv --reuid $who --regid $who --groups $groups "$@" > said 2>&1
        then echo "$who: $*"; else echo "$who: $*: $(sed 's/.*: //' said)"; fi
    }
    try() {
        for who in "1001 1001" "1002 1002" "1003 2001" "1004 2001,2002" "1005 1005"; do
            set -- $1 $who
            echo "$1: $2 in $3 may" $(setpriv --reuid $2 --regid $2 --groups $3 sh -c '
                head -c 1 "$0" > /dev/null && echo read
                true >> "$0" && echo write
                test -r "$0" && echo r; test -w "$0" && echo w; test -x "$0" && echo x
                test -d "$0" && ls "$0" > /dev/null && echo list
                test -e "$0/." && echo enter' $1 2>/dev/null)
        done
    }
    show() { getfacl -n "$@"; stat -c '%A %u:%g %n' "$@"; getfattr -m ^system "$@" | sort; }
    all() { find "$@" ! -type l | sort | getfacl -n -; }
"#;

/// Runs the script locally and on the mount, and returns the output, which must be equal.
fn compare(cluster: &Cluster, name: &str, script: &str) -> String {
    let (local, mounted) = (cluster.local(name), cluster.path(name));
    let script = format!("{TOOLS}\n{script}");
    let [expected, found] = [local, mounted].map(|dir| {
        fs::create_dir(&dir).unwrap();
        // The test users can create files here only where the script allows it.
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        sh(&dir, &script)
    });
    for (number, (expected, found)) in expected.lines().zip(found.lines()).enumerate() {
        assert_eq!(found, expected, "line {number} of {name}, on the mount and on a local directory");
    }
    assert_eq!(found.lines().count(), expected.lines().count());
    expected
}

#[test]
fn access_acls_match_a_local_filesystem() {
    let cluster = Cluster::shared_production();
    let output = compare(
        &cluster,
        "file",
        r#"
        echo 'echo text' > f; chown 1001:2002 f; chmod 640 f; show f; try f
        setfacl -m u:1002:rw,g:2001:rx f; show f; try f
        # From now on, the mode's group bits are the mask.
        chmod 600 f; show f; try f
        chmod 755 f; show f; try f
        chmod g=w f; show f; try f
        setfacl -m m::r,o::rwx f; show f; try f
        setfacl -m u:1002:0,g:2002:rwx,m::rwx f; show f; try f
        chown 1002:2001 f; show f; try f
        setfacl -x u:1002,g:2001 f; show f; try f
        setfacl -b f; show f; try f
        # An ACL that a mode can express is stored as a mode.
        setfacl --set u::rwx,g::r,o::x f; show f; try f
        setfacl -m g:2001:w f; setfacl --set u::rw,g::0,o::0 f; show f
        # Only the owner and root may set ACLs, and only directories have a default ACL.
        as 1001 1001 setfacl -m u:1001:rwx f
        as 1002 1002 setfacl -m u:1001:r f
        as 1002 1002 setfacl -d -m u:1001:r f
        as 1005 1005 setfacl -b f
        as 1005 1005 getfacl -cn f
        show f
        # A change by a user outside the file's group clears the setgid bit.
        printf 'x' > g; chown 1001:2001 g; chmod 6755 g
        as 1001 1001 setfacl -m u:1002:rwx g; show g
        chmod 6755 g; as 1001 2001 setfacl -m u:1003:rwx g; show g
        chmod 6755 g; as 1002 1002 sh -c ': >> g'; as 1002 1002 sh -c 'echo more >> g'; show g
        # A copy with -p keeps the source's ACL.
        setfacl -m u:1003:rx f; cp -p f copy; cp f plain; show copy plain
        setfacl -m u:1005:r plain; cp -p plain copy; mv copy moved; ln moved linked; show moved linked; try linked
        "#,
    );
    // Guard against a script that fails in the same way in both places.
    assert!(output.contains("f: 1002 in 1002 may read write r w\n"), "{output}");
    assert!(output.contains("f: 1003 in 2001 may read r x\n"), "{output}");
    assert!(output.contains("user:1002:rw-\t#effective:---"), "{output}");
}

#[test]
fn new_entries_inherit_the_default_acl() {
    let cluster = Cluster::shared_production();
    let output = compare(
        &cluster,
        "directory",
        r#"
        mkdir d; chown 1001:2002 d; chmod 750 d; show d; try d
        setfacl -m u:1002:rwx,g:2001:rx d; show d; try d
        as 1002 1002 mkdir d/of-1002; as 1003 2001 mkdir d/of-1003; as 1005 1005 mkdir d/of-1005
        as 1003 2001 rmdir d/of-1002; as 1002 1002 mv d/of-1002 d/moved; as 1002 1002 rmdir d/moved
        setfacl -d -m u:1002:rwx,g:2001:rx,o::0 d; show d
        # Under a default ACL, the requested mode applies and the umask does not.
        make() {
            umask $2
            mkdir $1; echo text > $1/file; mkdir $1/sub $1/sub/sub; mkfifo $1/pipe; ln -s file $1/link
            mkdir -m 700 $1/private; mkdir -m 1777 $1/tmp; mknod -m 600 $1/null c 1 3
            install -m 640 $1/file $1/installed; echo deep > $1/sub/sub/file
            umask 022
            show $1 $1/file $1/sub $1/sub/sub $1/pipe $1/private $1/tmp $1/null $1/installed $1/sub/sub/file
            try $1/file; try $1/sub; try $1/sub/sub/file; try $1/private
        }
        make d/open 0; make d/usual 022; make d/closed 077
        as 1002 1002 sh -c 'umask 077; echo mine > d/mine; mkdir d/own; echo mine > d/own/file'
        show d/mine d/own d/own/file; try d/mine; try d/own/file
        # Setgid directories pass on their group along with the ACL.
        mkdir d/team; chown 0:2001 d/team; chmod 2770 d/team; make d/team/work 027
        # A default ACL without named entries also replaces the umask.
        mkdir plain; setfacl -d -m u::rwx,g::rwx,o::r plain; make plain/made 077
        # Copies of trees, with and without their ACLs.
        cp -a d copy; cp -r d/usual rough; all copy rough; tar -c --acls d | tar -x --acls --one-top-level=untarred
        all untarred
        # A chmod before a file's first close also sets the mask.
        tar -c plain | tar -x -p -C d/usual; all d/usual/plain
        (exec 3> d/open/now; chmod 640 d/open/now; show d/open/now; echo text >&3; chmod 664 d/open/now); show d/open/now
        # Once the default ACL is removed, new entries inherit none.
        setfacl -k d; make d/after 027; setfacl -R -b d; all d; try d; try d/usual/file
        "#,
    );
    assert!(output.contains("d/closed/file: 1002 in 1002 may read write r w\n"), "{output}");
    assert!(output.contains("d/after/file: 1002 in 1002 may\n"), "{output}");
}

/// Returns whether the user may read `name`. It starts in `dir`, because only root can reach that by its path.
fn may_read(dir: &Path, name: &str, uid: u32) -> bool {
    let id = uid.to_string();
    let read = Command::new("setpriv")
        .args(["--reuid", &id, "--regid", &id, "--clear-groups", "head", "-c", "1", name])
        .current_dir(dir)
        .output()
        .unwrap();
    let output = String::from_utf8(read.stderr).unwrap();
    assert!(read.status.success() || output.contains("Permission denied"), "{output}");
    read.status.success()
}

#[test]
fn acl_changes_apply_on_another_client_at_once() {
    let cluster = Cluster::shared_production();
    let second = cluster.mount_again();
    let (first, second) = (cluster.mount(), second.0.clone());
    sh(&first, "chmod 755 .; mkdir d; chmod 700 d; echo text > d/in; echo text > f; chmod 600 f");
    // This file stays open for writing, so no client gets a lease on its attributes.
    sh(&first, "echo text > written; chmod 600 written");
    let writer = fs::OpenOptions::new().append(true).open(first.join("written")).unwrap();
    for round in 0..12 {
        let (changes, observer) = if round % 4 < 2 { (&first, &second) } else { (&second, &first) };
        for (list, name) in [("f", "f"), ("d", "d/in"), ("written", "written")] {
            for (change, may) in [
                (format!("setfacl -m u:1002:rx {list}"), true),
                (format!("setfacl -m m::0 {list}"), false),
                (format!("chmod g=rx {list}"), true),
                (format!("setfacl -m u:1002:0 {list}"), false),
                (format!("setfacl -b {list} && chmod 755 {list}"), true),
                (format!("setfacl -m u:1002:0 {list}"), false),
                (format!("setfacl -b {list} && chmod 700 {list}"), false),
            ] {
                sh(changes, &change);
                for mount in [observer, changes] {
                    let found = may_read(mount, name, 1002);
                    assert_eq!(found, may, "{name} at {} in round {round}, after {change}", mount.display());
                }
            }
        }
        // A file that one client creates inherits the default ACL that the other has just set.
        sh(changes, "setfacl -d -m u:1002:rw d");
        let created = observer.join(format!("d/{round}"));
        fs::write(&created, b"text").unwrap();
        assert_eq!(fs::metadata(&created).unwrap().mode() & 0o777, 0o660);
        sh(changes, "setfacl -k d");
        fs::remove_file(&created).unwrap();
        fs::write(&created, b"text").unwrap();
        assert_eq!(fs::metadata(&created).unwrap().mode() & 0o777, 0o644);
    }
    drop(writer);
}
