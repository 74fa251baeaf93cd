//! A secure cluster of three masters with addresses of their own, for what happens to its machines over time.

mod boot;
mod disks;
mod elections;
mod encryption;
mod first_master;
mod setup;

use dfs_tests::sandbox::Sandbox;

const PRELUDE: &str = r#"
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
export DFS_STATE_DIR=$PWD/state
# exits CODE TEXT COMMAND...: the command ends with this code, and its output contains the text.
exits() {
  local got code=0; got=$("${@:3}" 2>&1) || code=$?
  [[ $code = "$1" && $got = *"$2"* ]] || { echo "${*:3}: expected exit $1 with '$2', got $code: $got" >&2; return 1; }
}
says() { exits 0 "$@"; }
eventually() { for _ in $(seq 400); do "$@" 2>/dev/null && return; sleep 0.2; done; "$@"; }
admin() { dfs --master m1,m2,m3 --credential "$PWD/m1/data/security/admin.credential" "$@"; }
# join ROLE DIR [OPTION...]: gives the machine with this state directory a credential.
join() { admin token create --role "$1" 2>/dev/null | DFS_STATE_DIR=$PWD/$2 dfs join --token-file - "${@:3}" >/dev/null; }
leader() { admin --json master list | jq -er 'select(.serving) | .leader as $id | .masters[] | select(.id == $id).name'; }
term() { admin --json status | jq .term; }
"#;

const MASTERS: [&str; 3] = ["m1", "m2", "m3"];

struct Site(Sandbox);

impl Site {
    /// Creates the namespaces, without a cluster.
    fn empty() -> Site {
        let site = Site(Sandbox::enter("127.0.0.1 localhost\n10.9.0.1 m1\n10.9.0.2 m2\n10.9.0.3 m3"));
        site.sh("for host in 1 2 3; do ip address add 10.9.0.$host/32 dev lo; done");
        site
    }

    fn sh(&self, script: &str) -> String {
        self.0.sh(&format!("set -E\n{PRELUDE}{script}"))
    }

    fn create(&mut self, options: &str) {
        self.sh("mkdir -p m1; dfs cluster create --data m1/data --replicas 1 --advertise m1");
        self.start_master("m1", options);
    }

    fn grow(&mut self, options: &str) {
        for name in &MASTERS[1..] {
            self.sh(&format!(
                "mkdir -p {name}; join master {name} --data {name}/data --name {name} --advertise {name}"
            ));
            self.start_master(name, options);
        }
        self.sh("eventually says '1 failure is tolerated' admin master list");
    }

    fn start_master(&mut self, name: &str, options: &str) {
        let command = format!(
            "echo $$ > {name}.pid
            exec dfs-master run --data {name}/data --name {name} --listen {name} --admin {name} --port-file {name}.port {options}"
        );
        self.0.start(name, &command, &format!("test -s {name}.port"));
    }

    /// Starts the chunk server `cs` with only the first master's address. `wrapper` runs it.
    fn start_server(&mut self, wrapper: &str) {
        self.sh("mkdir -p cs/disk; [ -d cs-state ] || join chunkserver cs-state");
        let command = format!(
            "DFS_STATE_DIR=$PWD/cs-state exec {wrapper} dfs-chunkserver --master m1 --disk cs/disk --admin off --port-file cs.port"
        );
        self.0.start("cs", &command, "test -s cs.port");
    }

    /// Mounts on `mnt` with only the first master's address.
    fn mount(&mut self) {
        self.sh("[ -d client ] || join client client");
        self.0.mount("mnt", "--master m1 --credential client/client.credential");
    }
}
