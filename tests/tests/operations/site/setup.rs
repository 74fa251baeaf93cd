//! `dfs setup` on a private copy of `/etc`, up to the start of the services. `scripts/test-systemd.sh` runs it under systemd.

use super::Site;

#[test]
fn setup_prepares_every_role_once_and_refuses_before_it_changes_anything() {
    let mut site = Site::empty();
    site.sh(
        "findmnt -rn -t fuseblk.dfs,fuse.dfs -o TARGET | xargs -r -n 1 umount -icl || true # Some end meanwhile.
        mkdir upper work; mount -t overlay overlay -o lowerdir=/etc,upperdir=$PWD/upper,workdir=$PWD/work /etc; rm -rf /etc/dfs
        echo '10.9.0.1 m1' > /etc/hosts; printf 'proc /proc proc rw 0 0' > /etc/fstab
        mkdir -p lib; mount --bind lib /var/lib; mount -t tmpfs tmpfs /srv; mount -t tmpfs tmpfs /run
        says 'would  create a secure cluster' dfs setup master --no-start --dry-run; [ -z \"$(ls lib)\" ]; [ ! -e /etc/dfs ]
        exits 1 'cannot resolve mastr1' dfs setup master --no-start --dry-run --advertise mastr1
        exits 1 'add --no-start' dfs setup master
        exits 1 'so masters refuse' setarch --uname-2.6 dfs setup master --no-start
        exits 1 'no cluster was created' dfs --master m2 setup master --no-start
        says '| ssh root@HOST dfs setup chunkserver --token-file -' dfs setup master --no-start --replicas 1 --advertise m1
        test -e lib/dfs-master/security/bootstrap.json",
    );
    site.0.start(
        "master",
        "exec dfs-master run --config /etc/dfs/master.toml --port-file master.port",
        "test -s master.port",
    );
    site.0.disk("disk", 300);
    site.sh(
        r#"unset DFS_STATE_DIR; setup() { dfs setup --no-start "$@"; }
        mkdir -p /srv/dfs/disk1; dfs token create --role chunkserver --output token
        exits 1 'no disk is mounted at /srv/dfs/disk1' setup chunkserver --token-file token
        mount --move disk /srv/dfs/disk1 || mount --bind disk /srv/dfs/disk1; touch /srv/dfs/disk1/mine
        exits 1 'is not empty (it contains mine)' setup chunkserver --token-file token; rm /srv/dfs/disk1/mine
        exits 1 'is for the role chunkserver' setup client --token-file token
        exits 1 'is not a directory' setup chunkserver --token-file token --disk /dev/null
        exits 1 'expected HOST[:PORT]' setup chunkserver --token-file token --advertise 'a b'
        old() { setarch --uname-2.6 dfs "$@"; }
        exits 1 'syncfs(2)' old setup chunkserver --no-start --token-file token
        says 'would  write' old setup chunkserver --no-start --token-file token --trust-syncfs --dry-run
        says chunkserver dfs token list; setup chunkserver --token-file - < token
        exits 1 'chunkserver-a.toml: cannot start on Linux 2.6' old doctor
        exits 1 'unknown mount option' setup client /srv/mnt -o bogus
        exits 1 'is not empty' setup client /srv/dfs
        setup client '/srv/my files' -o noexec,cachedir=/srv/cache/dfs; setup gateway
        exits 1 'not permitted' touch '/srv/my files/stray'
        test -d /srv/cache/dfs; exits 1 'inside the mount point' setup client /srv/mnt -o cachedir=/srv/mnt/cache
        [ "$(tail -n 1 /etc/fstab)" = 'm1:9400 /srv/my\040files dfs _netdev,nofail,noexec,cachedir=/srv/cache/dfs 0 0' ]

        # The running master deletes its bootstrap file, and writes its logs and its history.
        eventually test ! -e lib/dfs-master/security/bootstrap.json
        state() { find upper lib -type f ! -path '*/log/*' ! -path '*/load/*' ! -name '*history.json*' -exec md5sum {} + | sort; }
        echo '# Mine.' >> /etc/dfs/chunkserver-a.toml
        before=$(state)
        { setup master; setup chunkserver --token-file token; setup client '/srv/my files'; setup gateway; } > again
        exits 1 '' grep ^done again
        exits 1 'was edited, so it is left alone' setup chunkserver --disk /srv/dfs/disk2
        state | diff <(echo "$before") - >&2"#,
    );
    site.0.start(
        "cs",
        "mkdir -p /run/dfs-chunkserver/a; exec dfs-chunkserver --config /etc/dfs/chunkserver-a.toml --port-file cs.port",
        "test -s cs.port",
    );
    // A machine that is only a gateway has no other credential.
    site.sh(
        "mkdir -p only/dfs-gateway; cp lib/dfs-gateway/client.credential only/dfs-gateway/; unset DFS_STATE_DIR
        unshare -mpf --mount-proc sh -ec 'mount --bind only /var/lib; dfs --master m1 user list'",
    );
    site.0.mount("mnt", "--master m1");
    site.sh("echo works > mnt/file; sync mnt/file; says '6 B of file data' dfs status");
}
