//! The status pages of a group of three masters.

use std::time::Duration;

use dfs_tests::browser::Browser;
use dfs_tests::cluster::Cluster;

use super::{LOADED, PHONE, SCREEN};

const LIMIT: Duration = Duration::from_secs(30);

fn visit(browser: &mut Browser, cluster: &Cluster, master: &str) {
    browser.open(&format!("http://{}/", cluster.dev("admin", &[master]).trim())).unwrap();
    browser.wait(LIMIT, LOADED).unwrap();
}

/// Waits until the page shows all of `present` and none of `absent`. Hidden elements do not count.
fn expect(browser: &mut Browser, present: &[&str], absent: &[&str]) {
    let (present, absent) = (serde_json::json!(present), serde_json::json!(absent));
    let shown = "(text) => document.body.innerText.includes(text)";
    let waited = browser.wait(LIMIT, &format!("{present}.every({shown}) && !{absent}.some({shown})"));
    assert!(waited.is_ok(), "{waited:?}\n{}", browser.value("document.body.innerText").unwrap());
}

#[test]
fn page_follows_the_role_of_its_master_and_the_state_of_the_group() {
    let cluster = Cluster::group(3, &[]);
    cluster.wait_for_masters();
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let mut browser = Browser::start(SCREEN).unwrap();
    visit(&mut browser, &cluster, &leader);
    let leads =
        ["Masters up\n3 of 3", "Failures tolerated: 1", "Chunk servers", "master1", "master2", "master3"];
    expect(&mut browser, &leads, &["This master is", "tolerate no failure"]);

    // The open page drops the cluster's data when its master steps down, and shows it again when it leads.
    drop(cluster.dfs(&["master", "hand-over", &followers[0]]));
    let referral = format!("This master is a follower; the leader is {} at ", followers[0]);
    expect(
        &mut browser,
        &[&referral],
        &["Chunk servers", "Free space", "Failures tolerated", "Not updating"],
    );
    browser.resize(PHONE, true).unwrap();
    browser.wait(LIMIT, "document.documentElement.scrollWidth <= 390").unwrap();
    browser.resize(SCREEN, false).unwrap();
    cluster.wait_for_masters();
    drop(cluster.dfs(&["master", "hand-over", &leader]));
    expect(&mut browser, &leads, &["This master is"]);

    cluster.dev("kill", &[&followers[0]]);
    let down = format!("Master {} is down", followers[0]);
    expect(&mut browser, &[&down, "The masters tolerate no failure", "Masters up\n2 of 3"], &[]);
    cluster.dev("kill", &[&followers[1]]);
    expect(&mut browser, &["knows no leader", "No leader for"], &["Chunk servers", "Not updating"]);
    cluster.dev("start", &[&followers[0]]);
    expect(&mut browser, &[], &["no leader", "No leader"]);
    assert_eq!(browser.errors().unwrap(), Vec::<String>::new());
}

#[test]
fn single_master_shows_no_group() {
    let cluster = Cluster::up(&[]);
    let mut browser = Browser::start(SCREEN).unwrap();
    visit(&mut browser, &cluster, "master");
    expect(&mut browser, &["Chunk servers"], &["Masters", "tolerate"]);
}
