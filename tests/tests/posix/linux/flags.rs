//! `chattr +i` and `+a`.

use dfs_tests::cluster::{Cluster, sh};

use super::{python, same_as_local};

#[test]
fn flags_set_on_one_mount_bind_every_mount() {
    let script = r#"
        trap 'chattr -Rf -ia . || true' EXIT
        for setter in env other; do for flag in i a; do
            mkdir d d/sub; echo data | tee f g d/f >/dev/null
            exec 3>>f; echo before >&3
            $setter chattr +$flag f d; lsattr -d f d | tr -d e-; getfattr -m - f
            try bash -c 'echo open >&3'
            for call in 'echo x >>f' 'echo x >f' 'echo x 1<>f' 'truncate -s 1 f' 'fallocate -p -l 1 f' 'cp g f' 'rm -f f' \
                'mv f h' 'mv -f g f' 'ln f h' 'chmod 600 f' 'chown 1 f' 'touch f' 'touch -d @5 f' \
                'setfattr -n user.a -v 1 f' 'setfacl -m u:1:r f' 'setfattr -n dfs.flags -v 0x00000000 g' \
                ': >d/new' 'mkdir d/dir' 'ln -s x d/link' 'ln g d/hard' 'rm d/f' 'rmdir d/sub' 'mv d/f h' 'mv d e' 'echo x >d/f'
            do try bash -c "$call"; done
            other cat f; $setter chattr -$flag f d; echo after >&3; exec 3>&-; rm -r d f g
        done; done
        touch own; chown 4002 own
        try user 4002 '' chattr +i own; try user 4002 '' chattr +d own; try user 4002 +linux_immutable chattr +i own
        try user 4003 +linux_immutable chattr -i own; lsattr own | tr -d e-"#;
    let output = same_as_local(&Cluster::shared(), script);
    assert_eq!(output.matches("echo x >>f: ok").count(), 2, "{output}");
    assert_eq!(output.matches("rm -f f: failed: Operation not permitted").count(), 4, "{output}");
}

#[test]
fn append_only_survives_a_restart_and_resists_overwrites_that_the_kernel_allows() {
    let cluster = Cluster::up(&[]);
    sh(&cluster.mount(), "exec 3>f; echo data >&3; chattr +a f");
    cluster.dev("kill", &["master"]);
    cluster.dev("start", &["master"]);
    let second = cluster.mount_again();
    let program = "
import fcntl, mmap, os
fd = os.open('f', os.O_RDWR | os.O_APPEND)
def through_mapping():
    with mmap.mmap(fd, 4) as pages:
        pages[:] = b'lost'
        pages.flush()
def without_append():
    fcntl.fcntl(fd, fcntl.F_SETFL, 0)
    os.pwrite(fd, b'lost', 0)
for attempt in without_append, through_mapping, lambda: os.ftruncate(fd, 0), lambda: os.unlink('f'):
    try: attempt()
    except OSError: print('refused')";
    assert_eq!(sh(&second.0, &python(program)), "refused\n".repeat(4));
    assert_eq!(sh(&cluster.mount(), "cat f"), "data\n");
}
