//! Machines that have joined through the first master keep working after it is gone.

use super::Site;

#[test]
fn nothing_depends_on_the_first_master() {
    let mut site = Site::empty();
    site.create("");
    site.start_server("");
    site.mount();
    site.sh("join admin state; echo kept > mnt/file");
    site.grow("");
    site.sh("dfs --master m1 master list; eventually grep -q m3:9400 client/client.credential");
    ["mnt", "cs", "m1"].into_iter().for_each(|name| site.0.stop(name));
    site.sh("rm cs/disk/masters.json");
    site.start_server("");
    site.mount();
    // The directory has no other program than `dfs`.
    site.sh(
        r#"says kept cat mnt/file; says '1 of 1 up' dfs --master m1 status
        mkdir desk; cp "$(command -v dfs)" desk/; PATH=/nonexistent desk/dfs --master m1 user create ann --uid 5001
        says ann dfs --master m2 --credential m2/data/security/admin.credential user list
        link=$(dfs --master m1 page); [[ $link = https://10.9.0.[23]:9401/login* ]]
        for master in m2 m3; do
          says '"servers_up":1' bash -c "curl -skN --max-time 3 -H 'Authorization: Bearer $(dfs --master m1 page --bearer)' \
            'https://$master:9401/api/v1/events?leader=1' || true"
        done

        says 'is still valid; run `dfs credential revoke' dfs --master m1 master remove m1
        dfs --master m1 doctor > report || true
        [ "$(grep -c '^warning  leftover credential' report)" = 2 ]; grep -q 'versions: all .* 1 client' report
        dfs --master m1 master remove m3 --revoke > removal
        grep -q 'master credential .* (m3) was revoked' removal; grep -q 'admin credential .* (admin@m3) was revoked' removal
        dfs --master m1 --json credential list | jq -e '[.credentials[] | select(.revoked | not).name | select(endswith("m2"))] | length == 2'
        says '1 of 1 up' dfs --master m1 status"#,
    );
}

#[test]
fn remembered_masters_are_not_used_for_another_address() {
    let mut site = Site::empty();
    site.create("");
    site.grow("");
    site.sh("join admin state; dfs --master m1 status; exits 1 'connection refused' dfs --master 127.0.0.1:9 status");
}
