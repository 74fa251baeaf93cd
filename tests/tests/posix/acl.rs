//! Access control lists: the same commands do the same on a mount and on a local directory, for each user, and what one mount
//! changes of them counts on the others from then on.

#![allow(clippy::disallowed_methods, reason = "programs write to a mount as they like")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

use dfs_tests::cluster::{Cluster, sh};

/// `try WHAT`: which of five users may read, write, run and enter it. `show WHAT`: its lists, mode and owner. `all DIRECTORY`: the lists below.
/// `as UID GROUPS COMMAND`: whether a user can do that.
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

/// Runs the script here and there.
fn compare(cluster: &Cluster, name: &str, script: &str) -> String {
    let (local, mounted) = (cluster.local(name), cluster.path(name));
    let script = format!("{TOOLS}\n{script}");
    let [expected, found] = [local, mounted].map(|dir| {
        fs::create_dir(&dir).unwrap();
        // Whoever is tried makes nothing here but what the script lets it.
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
fn a_file_is_for_whom_its_list_says() {
    let cluster = Cluster::production(&[]);
    let said = compare(
        &cluster,
        "file",
        r#"
        echo 'echo text' > f; chown 1001:2002 f; chmod 640 f; show f; try f
        setfacl -m u:1002:rw,g:2001:rx f; show f; try f
        # The group's digit is the mask's from now on.
        chmod 600 f; show f; try f
        chmod 755 f; show f; try f
        chmod g=w f; show f; try f
        setfacl -m m::r,o::rwx f; show f; try f
        setfacl -m u:1002:0,g:2002:rwx,m::rwx f; show f; try f
        chown 1002:2001 f; show f; try f
        setfacl -x u:1002,g:2001 f; show f; try f
        setfacl -b f; show f; try f
        # One that says no more than a mode is a mode.
        setfacl --set u::rwx,g::r,o::x f; show f; try f
        setfacl -m g:2001:w f; setfacl --set u::rw,g::0,o::0 f; show f
        # Lists are the owner's and root's, and a default one is a directory's.
        as 1001 1001 setfacl -m u:1001:rwx f
        as 1002 1002 setfacl -m u:1001:r f
        as 1002 1002 setfacl -d -m u:1001:r f
        as 1005 1005 setfacl -b f
        as 1005 1005 getfacl -cn f
        show f
        # Who is not in its group can't have a program run as it.
        printf 'x' > g; chown 1001:2001 g; chmod 6755 g
        as 1001 1001 setfacl -m u:1002:rwx g; show g
        chmod 6755 g; as 1001 2001 setfacl -m u:1003:rwx g; show g
        chmod 6755 g; as 1002 1002 sh -c ': >> g'; as 1002 1002 sh -c 'echo more >> g'; show g
        # A copy has what it is copied from.
        setfacl -m u:1003:rx f; cp -p f copy; cp f plain; show copy plain
        setfacl -m u:1005:r plain; cp -p plain copy; mv copy moved; ln moved linked; show moved linked; try linked
        "#,
    );
    // The script came to something.
    assert!(said.contains("f: 1002 in 1002 may read write r w\n"), "{said}");
    assert!(said.contains("f: 1003 in 2001 may read r x\n"), "{said}");
    assert!(said.contains("user:1002:rw-\t#effective:---"), "{said}");
}

#[test]
fn what_is_made_in_a_directory_begins_with_its_default_list() {
    let cluster = Cluster::production(&[]);
    let said = compare(
        &cluster,
        "directory",
        r#"
        mkdir d; chown 1001:2002 d; chmod 750 d; show d; try d
        setfacl -m u:1002:rwx,g:2001:rx d; show d; try d
        as 1002 1002 mkdir d/of-1002; as 1003 2001 mkdir d/of-1003; as 1005 1005 mkdir d/of-1005
        as 1003 2001 rmdir d/of-1002; as 1002 1002 mv d/of-1002 d/moved; as 1002 1002 rmdir d/moved
        setfacl -d -m u:1002:rwx,g:2001:rx,o::0 d; show d
        # The umask does not count here, and what a program asks for does.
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
        # Setgid directories hand their group down beside it.
        mkdir d/team; chown 0:2001 d/team; chmod 2770 d/team; make d/team/work 027
        # A default list without names still takes the umask's place.
        mkdir plain; setfacl -d -m u::rwx,g::rwx,o::r plain; make plain/made 077
        # Copies of trees, with their lists and without.
        cp -a d copy; cp -r d/usual rough; all copy rough; tar -c --acls d | tar -x --acls --one-top-level=untarred
        all untarred
        # A mode that is given before a file's first close is a mask, too.
        tar -c plain | tar -x -p -C d/usual; all d/usual/plain
        (exec 3> d/open/now; chmod 640 d/open/now; show d/open/now; echo text >&3; chmod 664 d/open/now); show d/open/now
        # Who has no default list any more hands none down.
        setfacl -k d; make d/after 027; setfacl -R -b d; all d; try d; try d/usual/file
        "#,
    );
    assert!(said.contains("d/closed/file: 1002 in 1002 may read write r w\n"), "{said}");
    assert!(said.contains("d/after/file: 1002 in 1002 may\n"), "{said}");
}

/// Whether the user may read a file there, in a directory that only root can get to by its path.
fn may_read(dir: &Path, name: &str, uid: u32) -> bool {
    let id = uid.to_string();
    let read = Command::new("setpriv")
        .args(["--reuid", &id, "--regid", &id, "--clear-groups", "head", "-c", "1", name])
        .current_dir(dir)
        .output()
        .unwrap();
    let said = String::from_utf8(read.stderr).unwrap();
    assert!(read.status.success() || said.contains("Permission denied"), "{said}");
    read.status.success()
}

#[test]
fn what_one_mount_grants_or_denies_counts_on_the_other_at_once() {
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_again();
    let (first, second) = (cluster.mount(), second.0.clone());
    sh(&first, "chmod 755 .; mkdir d; chmod 700 d; echo text > d/in; echo text > f; chmod 600 f");
    // Somebody writes it all the while, so that its attributes are promised to nobody.
    sh(&first, "echo text > written; chmod 600 written");
    let writer = fs::OpenOptions::new().append(true).open(first.join("written")).unwrap();
    for round in 0..12 {
        let (changes, looks) = if round % 4 < 2 { (&first, &second) } else { (&second, &first) };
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
                for mount in [looks, changes] {
                    let found = may_read(mount, name, 1002);
                    assert_eq!(found, may, "{name} at {} in round {round}, after {change}", mount.display());
                }
            }
        }
        // What is made by one begins with what the other has just set.
        sh(changes, "setfacl -d -m u:1002:rw d");
        let made = looks.join(format!("d/{round}"));
        fs::write(&made, b"text").unwrap();
        assert_eq!(fs::metadata(&made).unwrap().mode() & 0o777, 0o660);
        sh(changes, "setfacl -k d");
        fs::remove_file(&made).unwrap();
        fs::write(&made, b"text").unwrap();
        assert_eq!(fs::metadata(&made).unwrap().mode() & 0o777, 0o644);
    }
    drop(writer);
}
