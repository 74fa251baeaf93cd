"""The master's status page in Chromium. Every test fails on an error or warning in the console that it has not allowed."""

import contextlib
import json
import os
import re

import pytest
from harness import BIN, Cluster, run, until
from playwright.sync_api import expect
from web_browser import Tab, chromium

SCREEN = {"width": 1280, "height": 900}
# The page must show a change within this time.
SOON_MS = 5000
# `Tab.allowed` for a page whose master is gone.
ANY_ERROR = [""]


@pytest.fixture(scope="module")
def browser():
    with chromium() as browser:
        yield browser


def page_url(cluster, master="master"):
    return f"http://{cluster.dev('admin', master).strip()}/"


@contextlib.contextmanager
def status_page(browser, url):
    with contextlib.closing(Tab(browser, "about:blank", viewport=SCREEN)) as tab:
        tab.page.on("console", lambda message: message.type == "warning" and tab.errors.append(message.text))
        tab.page.goto(url)
        expect(tab.page.locator("body")).to_have_attribute("data-ready", "yes", timeout=10_000)
        yield tab


def shows(tab, present, absent=(), within="body", timeout_ms=30_000):
    """Waits until an element shows all of `present` and none of `absent`. Hidden elements do not count."""

    def matches():
        text = tab.page.inner_text(within)
        return all(part in text for part in present) and not any(part in text for part in absent)

    until(f"{within} shows {present} and not {absent}", matches, timeout_ms / 1000)


def holds(tab, expression):
    """Waits until a JavaScript expression is true. The page's content security policy forbids `wait_for_function`."""
    until(expression, lambda: tab.page.evaluate(expression), SOON_MS / 1000)


def fits_a_phone(tab):
    """Wide tables scroll by themselves; the page does not."""
    # Playwright cannot make an open page mobile.
    session, metrics = tab.context.new_cdp_session(tab.page), {"deviceScaleFactor": 1, "mobile": True}
    session.send("Emulation.setDeviceMetricsOverride", {**metrics, "width": 390, "height": 844})
    holds(tab, "innerWidth === 390 && document.documentElement.scrollWidth <= 390")
    session.send("Emulation.setDeviceMetricsOverride", {**metrics, **SCREEN, "mobile": False})


def write_3_mib(path):
    with path.open("wb") as file:
        file.write(b"\7" * (3 << 20))
        file.flush()
        os.fsync(file.fileno())


def test_killed_server_shows_within_five_seconds(browser):
    with Cluster("--servers", 3, "--replicas", 2) as cluster:
        until("three servers", lambda: json.loads(cluster.dfs("--json", "status").stdout)["servers_up"] == 3)
        with status_page(browser, page_url(cluster)) as tab:
            page = tab.page
            expect(page.locator("#server-table .good")).to_have_count(3, timeout=SOON_MS)
            assert "3 of 3" in page.text_content("#tiles")
            assert "/mnt" in page.text_content("#mount-table")
            # There may be an alert about this machine's disk.
            shows(tab, [], ["is down"], "#alerts", SOON_MS)
            row = page.locator("#server-table tbody tr", has=page.locator(".name[title=cs2]"))
            cluster.dev("kill", "cs2")
            expect(row).to_contain_text("down", use_inner_text=True, timeout=SOON_MS)
            shows(tab, ["cs2 is down"], [], "#alerts", 2000)
            cluster.dev("start", "cs2")
            expect(row).not_to_contain_text("down", use_inner_text=True, timeout=20_000)
            assert not tab.errors
            # Without the master, the page must not present old data as current.
            tab.allowed = ANY_ERROR
            cluster.dev("kill", "master")
            expect(page.locator("#live.lost")).to_have_count(1, timeout=SOON_MS)


def test_keyboard_dark_mode_and_phone(browser):
    with Cluster("--servers", 2, "--replicas", 2) as cluster, status_page(browser, page_url(cluster)) as tab:
        tab.keys("Tab")
        assert tab.page.evaluate("document.activeElement.className") == "skip"
        reached = set()
        for _ in range(20):
            tab.keys("Tab")
            focused = tab.page.evaluate_handle("document.activeElement")
            reached.add(focused.get_attribute("href") or focused.get_attribute("aria-labelledby"))
        assert reached >= {"#servers", "#master", "servers-title", "heat-title", "mounts-title"}
        backgrounds = set()
        for scheme in ("light", "dark"):
            tab.page.emulate_media(color_scheme=scheme)
            backgrounds.add(tab.page.evaluate("getComputedStyle(document.body).backgroundColor"))
        assert len(backgrounds) == 2
        fits_a_phone(tab)


def test_names_stay_text(browser):
    name = "<img src=x onerror=\"document.title='owned'\"><script>document.title='owned'<"
    with Cluster("--servers", 2, "--replicas", 2) as cluster:
        write_3_mib(cluster.mount / name)
        with status_page(browser, page_url(cluster)) as tab:
            expect(tab.page.locator("#heat-table")).to_contain_text(name, timeout=2 * SOON_MS)
            assert tab.page.locator("main img, main script").count() == 0
            assert tab.page.title() != "owned"


def test_long_names_leave_figures_visible_and_charts_have_units(browser):
    with Cluster() as cluster:
        write_3_mib(cluster.mount / ("W" * 240 + "\n\u202e.bin"))
        with status_page(browser, page_url(cluster)) as tab:
            expect(tab.page.locator("#heat-table")).to_contain_text("WWW", timeout=2 * SOON_MS)
            heat = tab.page.text_content("#heat-table")
            assert r"W\n\u{202e}.bin" in heat
            assert "MB/s" in heat
            tab.page.set_viewport_size({**SCREEN, "width": 1024})
            holds(tab, "[...document.querySelectorAll('.wide')].every((box) => box.scrollWidth <= box.clientWidth)")
            for chart, unit in {"#throughput": "0 MB/s", "#latency": "0 ms"}.items():
                labels = tab.page.text_content(chart)
                assert all(label in labels for label in (unit, " min", "now")), labels
            expect(tab.page.locator("#tiles")).to_contain_text("Stored3.0 MiB")


def test_quotas_trash_and_snapshots(browser):
    with Cluster() as cluster:
        run("sh", "-ec", "mkdir dir; head -c 1M /dev/zero >gone; rm gone; touch dir/file", cwd=cluster.mount)
        cluster.dfs("quota", "set", cluster.mount / "dir", "--inodes", 1)
        cluster.dfs("snapshot", "create", cluster.mount / "dir", "first")
        with status_page(browser, page_url(cluster)) as tab:
            for tile in ("Quotas11 full", "Trash1.0 MiB1 entries", "Trash retention1 d 0 h", "Snapshots1"):
                assert tile in tab.page.text_content("#protection-tiles")
            assert "Quotas that have reached a limit: 1" in tab.page.text_content("#alerts")


def test_commands_show_their_caller_and_a_frozen_master_is_noticed(browser):
    with Cluster() as cluster, status_page(browser, page_url(cluster)) as tab:
        page = tab.page
        cluster.dfs("server", "drain", "cs2")
        command = page.locator("td:nth-child(3)", has_text=re.compile("drain.*cs2"))
        caller = page.locator("td:nth-child(4)", has_text="(")
        expect(page.locator("#event-table tbody tr", has=command).filter(has=caller).first).to_be_attached(timeout=SOON_MS)
        events = f"{page_url(cluster)}api/v1/event-log?most="
        assert len(page.request.get(f"{events}2").json()["events"]) == 2
        assert page.request.get(f"{events}many").status == 400
        tab.allowed = ANY_ERROR
        cluster.dev("pause", "master")
        expect(page.locator("#live.lost")).to_have_count(1, timeout=2 * SOON_MS)
        cluster.dev("resume", "master")
        expect(page.locator("#live.lost")).to_have_count(0, timeout=SOON_MS)


def wait_for_masters(cluster):
    """Returns the leader's name and the followers' names, once all masters have caught up."""

    def healthy_group():
        group = json.loads(cluster.dfs("--json", "master", "list", check=False).stdout or "{}")
        return group.get("serving") and all(one["up"] and not one["catching_up"] for one in group["masters"]) and group

    masters = until("all masters are up", healthy_group, 60)["masters"]
    leader = next(master["name"] for master in masters if master["role"] == "leader")
    return leader, [master["name"] for master in masters if master["role"] == "follower"]


def test_page_follows_its_masters_role_and_the_groups_state(browser):
    with Cluster("--masters", 3) as cluster:
        leader, (first, second) = wait_for_masters(cluster)
        with status_page(browser, page_url(cluster, leader)) as tab:
            leads = ["Masters up\n3 of 3", "Failures tolerated: 1", "Chunk servers", "master1", "master2", "master3"]
            shows(tab, leads, ["This master is", "tolerate no failure"])

            # The open page drops the cluster's data when its master steps down, and shows it again when it leads.
            cluster.dfs("master", "hand-over", first)
            referral = [f"This master is a follower; the leader is {first} at "]
            shows(tab, referral, ["Chunk servers", "Free space", "Failures tolerated", "Not updating"])
            fits_a_phone(tab)
            wait_for_masters(cluster)
            cluster.dfs("master", "hand-over", leader)
            shows(tab, leads, ["This master is"])

            cluster.dev("kill", first)
            shows(tab, [f"Master {first} is down", "The masters tolerate no failure", "Masters up\n2 of 3"])
            cluster.dev("kill", second)
            shows(tab, ["knows no leader", "No leader for"], ["Chunk servers", "Not updating"])
            cluster.dev("start", first)
            shows(tab, [], ["no leader", "No leader"])


def test_single_master_shows_no_group(browser, cluster):
    with status_page(browser, page_url(cluster)) as tab:
        shows(tab, ["Chunk servers"], ["Masters", "tolerate"])


def test_servers_of_a_master_on_hold_are_waiting_not_down(browser):
    with Cluster("--servers", 3, "--replicas", 2) as cluster:

        def while_stopped(script):
            for member in ("mount", "master"):
                cluster.dev("stop", member)
            run("sh", "-ec", script, cwd=cluster.dir)
            cluster.dev("start", "master")

        while_stopped("cp -a cluster/master old")
        cluster.dev("start", "mount")
        write_3_mib(cluster.mount / "file")
        # The servers now know of log records that the old copy lacks.
        while_stopped("rm -r cluster/master; mv old cluster/master")
        with status_page(browser, page_url(cluster)) as tab:
            shows(tab, ["The master is on hold"], ["down"], "#alerts")
            shows(tab, ["waiting"], ["down"], "#servers")


def test_login_link_leaves_no_secret_and_revocation_ends_the_page(browser):
    with Cluster("--secure", "--servers", 1, "--replicas", 1) as cluster:
        token, credential = cluster.dir / "watcher.token", cluster.dir / "watcher.credential"
        cluster.dfs("token", "create", "--role", "monitor", "--output", token)
        run(BIN / "dfs", "join", "--name", "watcher", "--token-file", token, "--credential", credential, env=cluster.env)
        with status_page(browser, cluster.dfs("--credential", credential, "page").stdout.strip()) as tab:
            shows(tab, ["cs1"], [], "#server-table")
            assert tab.page.evaluate("location.href + document.cookie") == page_url(cluster)
            assert not tab.errors
            tab.allowed = ANY_ERROR
            cluster.dfs("credential", "revoke", "watcher")
            shows(tab, ["was revoked"], [], "#login")
