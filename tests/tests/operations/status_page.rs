//! The status page in a real browser: it loads, follows the cluster, and logs no error.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod group;

use std::fs;
use std::io::Write;
use std::time::Duration;

use dfs_tests::admin::get;
use dfs_tests::browser::{Browser, Size};
use dfs_tests::cluster::{Cluster, sh};

const SCREEN: Size = Size { width: 1280, height: 900 };
const PHONE: Size = Size { width: 390, height: 844 };
const LOADED: &str = "document.body.dataset.ready === 'yes'";
/// What the page is to show of a change.
const SOON: Duration = Duration::from_secs(5);
const TAB: u32 = 9;

fn page(cluster: &Cluster) -> String {
    format!("http://{}/", cluster.dev("admin", &["master"]).trim())
}

fn open(cluster: &Cluster) -> Browser {
    let mut browser = Browser::start(SCREEN).unwrap();
    browser.open(&page(cluster)).unwrap();
    browser.wait(Duration::from_secs(10), LOADED).unwrap();
    browser
}

fn text(browser: &mut Browser, of: &str) -> String {
    let text = browser.value(&format!("document.querySelector('{of}').textContent")).unwrap();
    text.as_str().unwrap_or_default().to_owned()
}

fn state_of(server: &str, is: &str) -> String {
    let rows = "[...document.querySelectorAll('#server-table tbody tr')]";
    format!(
        "{rows}.some((row) => row.querySelector('.name').title === '{server}' && row.innerText.includes('{is}'))"
    )
}

#[test]
fn it_shows_a_killed_server_within_five_seconds_and_logs_no_error() {
    let cluster = Cluster::up(&["--servers", "3", "--replicas", "2"]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3);
    let mut browser = open(&cluster);
    browser.wait(SOON, "document.querySelectorAll('#server-table .good').length === 3").unwrap();
    assert!(text(&mut browser, "#tiles").contains("3 of 3"));
    assert!(text(&mut browser, "#mount-table").contains("/mnt"));
    // The disk of the machine may be rather full, and the page say so.
    browser.wait(SOON, "!document.querySelector('#alerts').innerText.includes('is down')").unwrap();
    cluster.dev("kill", &["cs2"]);
    browser.wait(SOON, &state_of("cs2", "down")).unwrap();
    let alert = "document.querySelector('#alerts').innerText.includes('cs2 is down')";
    browser.wait(Duration::from_secs(2), alert).unwrap();
    cluster.dev("start", &["cs2"]);
    browser.wait(Duration::from_secs(20), &format!("!({})", state_of("cs2", "down"))).unwrap();
    assert_eq!(browser.errors().unwrap(), Vec::<String>::new());
    // Without the master it says so itself, and does not show what is old as if it were not.
    cluster.dev("kill", &["master"]);
    browser.wait(SOON, "document.querySelector('#live.lost') !== null").unwrap();
}

#[test]
fn it_works_by_keyboard_on_a_phone_and_in_the_dark() {
    let cluster = Cluster::up(&["--servers", "2", "--replicas", "2"]);
    let mut browser = open(&cluster);
    browser.press("Tab", TAB).unwrap();
    assert_eq!(browser.value("document.activeElement.className").unwrap(), "skip");
    let mut reached = Vec::new();
    for _ in 0..20 {
        browser.press("Tab", TAB).unwrap();
        let at = "document.activeElement.getAttribute('href') ?? document.activeElement.getAttribute('aria-labelledby')";
        reached.push(browser.value(at).unwrap().as_str().unwrap_or_default().to_owned());
    }
    for stop in ["#servers", "#master", "servers-title", "heat-title", "mounts-title"] {
        assert!(reached.iter().any(|at| at == stop), "{stop}: {reached:?}");
    }
    let ground = "getComputedStyle(document.body).backgroundColor";
    browser.prefer("light").unwrap();
    let light = browser.value(ground).unwrap();
    browser.prefer("dark").unwrap();
    assert_ne!(browser.value(ground).unwrap(), light);
    browser.resize(PHONE, true).unwrap();
    // Wide tables scroll by themselves; the page does not.
    browser.wait(SOON, "document.documentElement.scrollWidth <= 390").unwrap();
    assert_eq!(browser.errors().unwrap(), Vec::<String>::new());
}

#[test]
fn names_stay_text() {
    let cluster = Cluster::up(&["--servers", "2", "--replicas", "2"]);
    let name = "<img src=x onerror=\"document.title='owned'\"><script>document.title='owned'<";
    let path = cluster.path(name);
    let mut file = fs::File::create(&path).unwrap();
    file.write_all(&vec![7; 3 << 20]).unwrap();
    file.sync_all().unwrap();
    let mut browser = open(&cluster);
    let shown =
        format!("document.querySelector('#heat-table').textContent.includes({})", serde_json::json!(name));
    browser.wait(Duration::from_secs(10), &shown).unwrap();
    assert_eq!(browser.value("document.querySelectorAll('main img, main script').length").unwrap(), 0);
    assert_ne!(browser.value("document.title").unwrap(), "owned");
    assert_eq!(browser.errors().unwrap(), Vec::<String>::new());
}

#[test]
fn long_names_leave_the_figures_visible_and_charts_have_units() {
    let cluster = Cluster::up(&[]);
    let mut file = fs::File::create(cluster.path(&format!("{}\n\u{202e}.bin", "W".repeat(240)))).unwrap();
    file.write_all(&vec![7; 3 << 20]).unwrap();
    file.sync_all().unwrap();
    let mut browser = open(&cluster);
    browser.wait(SOON * 2, "document.querySelector('#heat-table').textContent.includes('WWW')").unwrap();
    let heat = text(&mut browser, "#heat-table");
    assert!(heat.contains(r"W\n\u{202e}.bin") && heat.contains("MB/s"), "{heat}");
    browser.resize(Size { width: 1024, ..SCREEN }, false).unwrap();
    let fits = "[...document.querySelectorAll('.wide')].every((box) => box.scrollWidth <= box.clientWidth)";
    browser.wait(SOON, fits).unwrap();
    for (chart, unit) in [("#throughput", "0 MB/s"), ("#latency", "0 ms")] {
        let labels = text(&mut browser, chart);
        assert!(labels.contains(unit) && labels.contains(" min") && labels.contains("now"), "{labels}");
    }
    browser.wait(SOON * 6, "document.querySelector('#tiles').textContent.includes('Stored3.0 MiB')").unwrap();
    assert_eq!(browser.errors().unwrap(), Vec::<String>::new());
}

#[test]
fn it_shows_quotas_trash_and_snapshots() {
    let cluster = Cluster::up(&[]);
    sh(&cluster.mount(), "mkdir dir; head -c 1M /dev/zero >gone; rm gone; touch dir/file");
    let dir = cluster.path("dir").display().to_string();
    _ = cluster.dfs(&["quota", "set", &dir, "--inodes", "1"]);
    _ = cluster.dfs(&["snapshot", "create", &dir, "first"]);
    let mut browser = open(&cluster);
    let tiles = text(&mut browser, "#protection-tiles");
    for tile in ["Quotas11 full", "Trash1.0 MiB1 entries", "Trash retention1 d 0 h", "Snapshots1"] {
        assert!(tiles.contains(tile), "{tile}: {tiles}");
    }
    assert!(text(&mut browser, "#alerts").contains("Quotas that have reached a limit: 1"));
    assert_eq!(browser.errors().unwrap(), Vec::<String>::new());
}

#[test]
fn commands_appear_with_their_caller_and_a_frozen_master_is_noticed() {
    let cluster = Cluster::up(&[]);
    let mut browser = open(&cluster);
    assert!(cluster.try_dfs(&["server", "drain", "cs2"]).status.success());
    let logged = "[...document.querySelectorAll('#event-table tbody tr')]\
                  .some(({ cells }) => /drain.*cs2/.test(cells[2].innerText) && cells[3].innerText.includes('('))";
    browser.wait(SOON, logged).unwrap();
    let admin = cluster.dev("admin", &["master"]);
    let events = |most| get(admin.trim(), &format!("/api/v1/event-log?most={most}")).unwrap();
    assert_eq!(events("2").json()["events"].as_array().unwrap().len(), 2);
    assert_eq!(events("many").status, 400);
    cluster.dev("pause", &["master"]);
    browser.wait(SOON * 2, "document.querySelector('#live.lost') !== null").unwrap();
    cluster.dev("resume", &["master"]);
    browser.wait(SOON, "document.querySelector('#live.lost') === null").unwrap();
}
