//! Unnamed files, file handles, overlays, timestamps and asynchronous appends.

use std::fs;

use dfs_tests::cluster::{Cluster, sh};

use super::{python, same_as_local};

#[test]
fn tmpfile_is_invisible_until_linked_and_freed_otherwise() {
    let cluster = Cluster::up(&[]);
    // Earlier kernels refuse O_TMPFILE on FUSE, so that programs fall back to a named file.
    if !sh(&cluster.mount(), "printf '6.1\n%s\n' $(uname -r) | sort -V").starts_with("6.1\n") {
        let open = python(
            "import os\ntry: os.open('.', os.O_TMPFILE | os.O_RDWR)\nexcept OSError as error: print(error.errno)",
        );
        return assert_eq!(sh(&cluster.mount(), &open), format!("{}\n", libc::EOPNOTSUPP));
    }
    cluster.turn_trash_off();
    let program = python("
import os, time
d = os.open('d', os.O_RDONLY)
def link(fd, name):
    try: os.link(f'/proc/self/fd/{fd}', name, dst_dir_fd=d)
    except OSError as error: print(name, error.strerror)
before = os.fstat(d).st_mtime_ns
kept, removed, private = (os.open('d', os.O_TMPFILE | os.O_RDWR | flag, 0o666) for flag in (0, 0, os.O_EXCL))
for fd in kept, removed, private: os.write(fd, bytes(range(251)) * 9000); os.fsync(fd)
time.sleep(2)
print(os.listdir(d), os.fstat(kept).st_nlink, os.fstat(d).st_mtime_ns == before, os.pread(private, 4, 1 << 20))
link(kept, 'a'); link(removed, 'a'); link(removed, 'b'); os.unlink('d/b'); link(removed, 'c'); link(private, 'e')");
    let script = format!(
        "mkdir -m 2775 d; chgrp 7 d; setfacl -dm u:5:rw d\n{program}other getfacl -n d/*; other cksum d/a"
    );
    assert!(same_as_local(&cluster, &script).contains(" 2259000 d/a"));
    cluster.dev("kill", &["master"]);
    cluster.dev("start", &["master"]);
    cluster.wait_for("only the root, t, d and a remain", |status| status["inodes"] == 4);
    assert_eq!(fs::read(cluster.path("t/d/a")).unwrap().len(), 2_259_000);
}

#[test]
fn file_handles_open_on_a_mount_that_has_never_seen_the_inodes() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    sh(&cluster.mount(), "mkdir -p a/b/c; echo data >a/b/f; touch gone");
    let program = format!("
import ctypes, os
libc, mount = ctypes.CDLL(None, use_errno=True), {:?}
def handle(path):
    buffer = (ctypes.c_uint * 34)(128)
    assert libc.name_to_handle_at(-100, path, buffer, (ctypes.c_int * 1)(), 0) == 0
    return buffer
handles = [handle(path) for path in (b'a/b/f', b'a/b/c', b'gone')]
os.rename('a', 'moved'); os.unlink('gone')
file, directory, gone = [libc.open_by_handle_at(os.open(mount, 0), each, 0) for each in handles]
print(gone, ctypes.get_errno(), os.read(file, 4), os.path.relpath(os.readlink(f'/proc/self/fd/{{directory}}'), mount))", second.0);
    assert_eq!(sh(&cluster.mount(), &python(&program)), format!("-1 {} b'data' moved/b/c\n", libc::ESTALE));
}

#[test]
fn mount_serves_as_lower_and_upper_layer_of_an_overlay() {
    let script = "
        mkdir -p lower/dir upper work; echo data | tee lower/{a,b,c,dir/f} >/dev/null
        merged=$(mktemp -d); trap 'umount $merged; rmdir $merged' EXIT
        mount -t overlay test -o lowerdir=lower,upperdir=upper,workdir=work $merged
        (cd $merged; echo more >>a; mv b renamed; rm -r c dir; mkdir dir; ls -R; cat a renamed)
        other stat -c '%n %F %t:%T' upper/*";
    assert!(same_as_local(&Cluster::shared(), script).contains("upper/b character special file 0:0"));
}

#[test]
fn ctime_of_a_new_file_moves_with_each_change_and_not_at_close() {
    let program = "
import os, time
for name, arguments in ('chmod', [0o666]), ('chown', [2, 2]), ('utime', [(7, 7)]):
    fd = os.open(name, os.O_CREAT | os.O_WRONLY, 0o600)
    created = os.stat(fd).st_ctime_ns
    time.sleep(0.03)
    getattr(os, name)(fd, *arguments)
    changed = os.stat(fd).st_ctime_ns
    os.close(fd)
    print(created < changed == os.stat(name).st_ctime_ns)";
    assert_eq!(same_as_local(&Cluster::shared(), &python(program)), "True\n".repeat(3));
}

#[test]
fn extreme_timestamps_are_stored_exactly() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    for time in ["-4.700000000", "-0.000000001", "-1.000000000", "-9223372036854775808.000000000"] {
        let nanos = time.replace('.', "").parse::<i128>().unwrap();
        sh(&cluster.mount(), &python(&format!("import os; open('f', 'a'); os.utime('f', ns=(0, {nanos}))")));
        assert_eq!(sh(&second.0, "stat --printf %.9Y f"), time);
    }
}

#[test]
fn statx_reports_the_birth_time_from_linux_6_6_on() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let created = sh(&cluster.mount(), ": >f; stat --printf %.9Z f; echo data >f; touch -d @5 f");
    let supported = sh(&second.0, "printf '6.6\n%s\n' $(uname -r) | sort -V").starts_with("6.6\n");
    assert_eq!(sh(&second.0, "stat --printf %.9W f"), if supported { &created } else { "0.000000000" });
}

#[test]
fn asynchronous_appends_are_stored_in_order() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let program = format!(
        "
import ctypes, itertools, mmap, os, struct
syscall, long, MIB = ctypes.CDLL(None).syscall, ctypes.c_long, 1 << 20
context, event = long(), (long * 4)()
assert syscall({setup}, 1, ctypes.byref(context)) == 0
data = mmap.mmap(-1, 9 * MIB); data[:] = os.urandom(9 * MIB)
address = ctypes.addressof(ctypes.c_char.from_buffer(data))
sizes = [MIB, MIB + 4096, 9 * MIB, 4096, 5 * MIB + 512, 8 * MIB]
for direct, shared in itertools.product((os.O_DIRECT, 0), (False, True)):
    name = f'{{direct}}-{{shared}}'
    fd = os.open(name, os.O_CREAT | os.O_WRONLY | os.O_APPEND | direct)
    if shared: os.open({other:?} + '/' + name, os.O_RDONLY)
    for size in sizes:
        iocb = struct.pack('16xHhIQQ24x', 1, 0, fd, address, size)
        assert syscall({submit}, context, long(1), (ctypes.c_char_p * 1)(iocb)) == 1
        assert syscall({wait}, context, long(1), long(1), event, None) == 1 and event[2] == size
    print(open(name, 'rb').read() == b''.join(data[:size] for size in sizes))",
        setup = libc::SYS_io_setup,
        submit = libc::SYS_io_submit,
        wait = libc::SYS_io_getevents,
        other = second.0
    );
    assert_eq!(sh(&cluster.mount(), &python(&program)), "True\n".repeat(4));
}
