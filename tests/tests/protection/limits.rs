//! One user cannot exhaust the master, in the production configuration.

use dfs_tests::cluster::Cluster;

use crate::shell::Shell;

#[test]
fn user_is_stopped_before_the_master_is() {
    let cluster = Cluster::production(&[]);
    let shell = Shell::for_users(&cluster);
    shell.run(
        r#"install -d -o 5001 -g 5001 home; dfs quota set home --bytes 1M; python() { as 5001 /usr/bin/python3 -c "$1"; }
        fails 'quota exceeded' python 'if True:
          import os
          for n in range(600):
            os.makedirs(f"home/{n // 16}", exist_ok=True); os.setxattr(f"home/{n // 16}", f"user.{n}", bytes(65536))'
        as 5001 rmdir home/*; as 5001 setfattr -n user.a -v b home

        for n in 1 2; do
          as 5001 dd if=/dev/urandom of=home/f bs=600k count=1 status=none; as 5001 dfs snapshot create home $n; as 5001 rm home/f
        done
        fails 'earlier snapshots hold' as 5001 dfs snapshot create home 3
        is '[5001,2,1228800]' json '.users[0] | [.uid, .snapshots, .bytes]' snapshot limit
        as 5001 dfs snapshot delete home 1; as 5001 dfs snapshot create home 3
        fails 'only root' as 5001 dfs snapshot limit 1000; says 'Only root may' dfs snapshot limit 0
        fails 'only root' as 5001 dfs snapshot create home 4; dfs snapshot create home 4
        as 5001 touch home/g; as 5001 dfs clone home/g home/h

        deep() { python "if True:
          import os
          os.chdir('home')
          for _ in range(40): $1 os.chdir('d' * 255)
          $2"; }
        deep "os.mkdir('d' * 255);" "print('deep', file=open('f', 'w'), flush=True)"
        as 5001 rm -r home/ddd*; says 'Restored 41 entries' as 5001 dfs trash restore home
        is deep deep '' "print(open('f').read(), end='')""#,
    );
    shell.fsck();
}

#[test]
fn master_near_its_memory_limit_serves_reads_and_deletions() {
    let cluster = Cluster::production(&["--", "master", "--memory-limit", "64MiB"]);
    let shell = Shell::for_users(&cluster);
    // Root has no share of its own, so only the master's limit stops it.
    shell.run(
        r#"echo text > kept; dfs trash set . --keep off
        fails 'No space left' /usr/bin/python3 -c 'if True:
          import os
          for n in range(2000):
            os.makedirs(f"big/{n // 16}", exist_ok=True); os.setxattr(f"big/{n // 16}", f"user.{n}", os.urandom(65536))'
        install -d -m 777 big; fails 'No space left' as 5001 mkdir big/more; is text as 5001 cat kept"#,
    );
    assert!(cluster.dfs(&["events", "--kind", "memory-pressure"]).contains("MiB of memory"));
    assert!(
        String::from_utf8_lossy(&cluster.try_dfs(&["status"]).stdout)
            .contains("give the masters more memory")
    );
    shell.run("rm -r big; eventually mkdir -m 777 again; eventually as 5001 mkdir again/more");
    shell.fsck();
}

#[test]
fn user_cannot_take_all_locks_of_a_mount() {
    let cluster = Cluster::production(&[]);
    Shell::for_users(&cluster).run(
        r#"install -d -m 777 shared; /usr/bin/python3 -c 'if True:
          import errno, fcntl, os, sqlite3
          def refused(*args):
            try: fcntl.lockf(*args)
            except OSError as error: return error.errno == errno.ENOLCK
          os.seteuid(5001)
          files = [open(f"shared/{n}", "w+") for n in range(128)]
          for file in files:
            for n in range(256): fcntl.lockf(file, fcntl.LOCK_EX, 3, n * 4)
          assert refused(files[0], fcntl.LOCK_EX, 1, 5000), "one more lock"
          assert refused(files[0], fcntl.LOCK_UN, 1, 1), "an unlock that splits a range"
          fcntl.lockf(files[0], fcntl.LOCK_SH | fcntl.LOCK_NB, 3, 4)
          os.seteuid(0); os.seteuid(5002)
          sqlite3.connect("shared/db").executescript("create table t(a); insert into t values (1)")
          os.seteuid(0); os.seteuid(5001)
          files.pop().close()
          fcntl.lockf(files[0], fcntl.LOCK_EX, 1, 5000); fcntl.lockf(files[0], fcntl.LOCK_UN, 1, 1)'"#,
    );
}
