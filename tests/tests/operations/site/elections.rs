//! Leaders that stall, and leaders that only the other masters can reach.

use super::Site;

#[test]
fn stalls_of_the_leader_stop_causing_elections() {
    let mut site = Site::empty();
    site.create("");
    site.grow("");
    // A stall of 3 s causes an election until the timeout has reached that. One of 2 s would cause one without backoff.
    site.sh(
        r#"stall() { pid=$(cat "$(eventually leader).pid"); kill -STOP $pid; sleep $1; kill -CONT $pid; sleep 0.5; }
        is_raised() { admin --json master list | jq -e '.serving and .election_timeout_ms >= 3000' >/dev/null; }
        for _ in {1..8}; do is_raised || stall 3; done
        eventually is_raised; says 'timeout raised to' admin status; before=$(term); stall 2; stall 2; [ "$(term)" = "$before" ]
        old=$(leader); kill -9 "$(cat $old.pid)"; eventually says '2 of 3 voters up; no failure' admin master list"#,
    );
}

#[test]
fn election_timeout_is_the_administrators() {
    let mut site = Site::empty();
    site.create("--election-timeout 6s");
    site.grow("--election-timeout 6s");
    site.sh(
        r#"before=$(term); pid=$(cat "$(leader).pid"); kill -STOP $pid; sleep 2.5; kill -CONT $pid; [ "$(term)" = "$before" ]
        exits 2 'use 750ms to 15s' dfs-master run --data m1/data --election-timeout 749ms"#,
    );
}

#[test]
fn leader_that_no_chunk_server_reaches_hands_over() {
    let mut site = Site::empty();
    site.create("");
    site.grow("");
    site.0.start(
        "outside",
        "exec unshare -n sh -c 'echo $$ > outside.pid; exec sleep 600'",
        "test -s outside.pid",
    );
    site.sh(
        "ip link add name in type veth peer name out netns $(cat outside.pid); ip address add 10.9.0.100/24 dev in; ip link set in up
        nsenter -n -t $(cat outside.pid) sh -ec 'ip address add 10.9.0.50/24 dev out; ip link set out up; ip link set lo up'",
    );
    site.start_server("nsenter -n -t $(cat outside.pid)");
    site.sh(r#"old=$(leader); nsenter -n -t $(cat outside.pid) ip route add blackhole 10.9.0.${old#m}/32
        has_changed() { [ "$(leader)" != $old ]; }; eventually has_changed
        eventually says '1 of 1 up' admin status; grep -q 'reach it, but not this master' $old.log"#);
}
