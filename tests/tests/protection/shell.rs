//! Runs bash scripts on a cluster's mount, the way a user works with `dfs`.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use dfs_tests::cluster::{Cluster, binaries};

/// Functions for the scripts. `dfs` finds the master from the mount, because `DFS_MASTER` is unset.
const PRELUDE: &str = r#"
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
# is EXPECTED COMMAND...: the command succeeds and prints exactly this.
is() { local got; got=$("${@:2}"); [ "$got" = "$1" ] || { echo "${*:2}: expected '$1', got '$got'" >&2; exit 1; }; }
# exits CODE TEXT COMMAND...: the command ends with this code, and its output contains the text.
exits() {
  local got code=0; got=$("${@:3}" 2>&1) || code=$?
  [[ $code = "$1" && $got = *"$2"* ]] || { echo "${*:3}: expected exit $1 with '$2', got $code: $got" >&2; exit 1; }
}
says() { exits 0 "$@"; }
fails() { exits 1 "$@"; }
# as UID COMMAND...: runs as an unprivileged user whose group has the same number.
as() { PATH=$LOCAL/public:$PATH setpriv --reuid "$1" --regid "$1" --clear-groups env "${@:2}"; }
# json FILTER ARGS...: selects from the output of dfs --json.
json() { dfs --json "${@:2}" | jq -rc "$1"; }
address() { local file all=; for file in "$LOCAL"/cluster/run/master*.addr; do all+=,$(<"$file"); done; echo "${all#,}"; }
status() { json "$1" --master "$(address)" status; }
eventually() { for _ in $(seq 600); do ("$@") 2>/dev/null && return; sleep 0.1; done; "$@"; }
# put FILE TEXT: writes a line, and reports errors of close too.
put() { echo "$2" | dd of="$1" status=none; }
# fill FILE MIB: appends random data.
fill() { dd if=/dev/urandom of="$1" bs=1M count="$2" oflag=append conv=notrunc,fsync status=none; }
# state DIR: prints all that a restore or a snapshot must preserve.
state() (
  cd "$1"
  find . -type d -printf '%p d %m %U %G\n' -o -printf '%p %y %m %U %G %n %s %T@ %l\n' | sort
  find . -type f -print0 | sort -z | xargs -0r md5sum
  find . \( -type b -o -type c \) -print0 | sort -z | xargs -0r stat -c '%n %t %T'
  find . -print0 | sort -z | xargs -0 getfattr -hd -m '^user\.|^system\.posix_acl' -e hex
)
remember() { state "$1" > "$LOCAL/$2.state"; }
matches() { state "$1" | diff "$LOCAL/$2.state" - >&2; }
# sample DIR: creates a tree with every kind of inode and attribute.
sample() (
  mkdir -p "$1"/{sub/deep,empty,locked}; cd "$1"
  echo one > one; fill sub/data 2; echo deep > sub/deep/file; echo odd > $'sub/odd \xff\nname'; echo in > locked/in
  truncate -s 100M sparse; ln one sub/link; ln -s ../one sub/symlink; mkfifo fifo; mknod null c 1 3
  chown -R 5001:5002 sub/deep; chmod 2750 sub/deep; chmod 555 locked; touch -d 2001-02-03 one
  setfacl -m u:5003:rw sub/data; setfacl -d -m g:5004:rx sub; setfattr -n user.note -v kept one sub
)
restart_master() { dfs dev kill --dir "$LOCAL/cluster" master; dfs dev start --dir "$LOCAL/cluster" master; }
"#;

pub(crate) struct Shell<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    credential: Option<PathBuf>,
}

impl<'a> Shell<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Shell<'a> {
        // The build directory may be closed to unprivileged users.
        let (from, to) = (binaries().join("dfs"), cluster.local("public/dfs"));
        if std::fs::create_dir(cluster.local("public")).is_ok() && std::fs::hard_link(&from, &to).is_err() {
            std::fs::copy(from, to).unwrap();
        }
        std::fs::set_permissions(cluster.local(""), std::fs::Permissions::from_mode(0o755)).unwrap();
        Shell { cluster, dir: cluster.mount(), credential: None }
    }

    /// Returns a shell on a secure cluster, with a client credential that all users can read.
    pub(crate) fn for_users(cluster: &'a Cluster) -> Shell<'a> {
        let credential = cluster.join("users", &["--role", "client", "--squash", "none"]);
        std::fs::set_permissions(&credential, std::fs::Permissions::from_mode(0o644)).unwrap();
        Shell::new(cluster).with_credential(credential)
    }

    /// Starts the scripts in another directory.
    pub(crate) fn at(self, dir: impl Into<PathBuf>) -> Shell<'a> {
        Shell { dir: dir.into(), ..self }
    }

    pub(crate) fn with_credential(self, credential: impl Into<PathBuf>) -> Shell<'a> {
        Shell { credential: Some(credential.into()), ..self }
    }

    /// Runs a script that must succeed, and returns its output. `$MNT` is the first mount, and `$LOCAL` a local directory.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> String {
        let bin = std::path::absolute(binaries()).unwrap();
        let output = std::process::Command::new("bash")
            .args(["-Eeuo", "pipefail", "-c", &format!("{PRELUDE}{script}")])
            .current_dir(&self.dir)
            .env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()))
            .envs([("MNT", self.cluster.mount()), ("LOCAL", self.cluster.local(""))])
            .envs([("DFS_STATE_DIR", self.cluster.local("state")), ("LC_ALL", "C".into())])
            .env("DFS_CREDENTIAL", self.credential.clone().unwrap_or_default())
            .env_remove("DFS_MASTER")
            .output()
            .unwrap();
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(output.status.success(), "{script}\n{stdout}\n{stderr}");
        stdout.into_owned()
    }

    /// Fails unless `dfs fsck` finds the cluster consistent.
    #[track_caller]
    pub(crate) fn fsck(&self) {
        self.cluster.assert_consistent();
    }

    /// Waits until the cluster has this many chunks.
    pub(crate) fn wait_for_chunks(&self, count: u64) {
        self.cluster.wait_for(&format!("{count} chunks"), |status| status["chunks"] == count);
    }
}
