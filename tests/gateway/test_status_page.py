"""The master's status page in Chromium. Every test fails on an error or warning in the console that it has not allowed."""

import contextlib
import json
import os
import re

import pytest
from harness import BIN, Cluster, run, until
from playwright.sync_api import expect
from status_page_mock import MockMaster, alert, day_with_gap, group, view
from web_browser import PHONE, Tab

SCREEN = {"width": 1280, "height": 900}
# The page must show a change within this time.
SOON_MS = 5000
# `Tab.allowed` for a page whose master is gone.
ANY_ERROR = [""]
# Elements in the colours of a fault.
FAULTS = ".bad, .warn, .critical, .warning, .lost"


def page_url(cluster, master="master"):
    return f"http://{cluster.dev('admin', master).strip()}/"


@contextlib.contextmanager
def status_page(browser, url, **options):
    with contextlib.closing(Tab(browser, "about:blank", **{"viewport": SCREEN, **options})) as tab:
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
    """Checks that neither the page nor a table scrolls sideways at 360 px."""
    # Playwright cannot make an open page mobile.
    session, metrics = tab.context.new_cdp_session(tab.page), {"deviceScaleFactor": 1, "mobile": True}
    session.send("Emulation.setDeviceMetricsOverride", {**metrics, "width": 360, "height": 720})
    holds(tab, "innerWidth === 360 && document.documentElement.scrollWidth <= 360")
    holds(tab, "[...document.querySelectorAll('.wide')].every((box) => box.scrollWidth <= box.clientWidth)")
    session.send("Emulation.setDeviceMetricsOverride", {**metrics, **SCREEN, "mobile": False})


def has_verdict(tab, name, summary=""):
    expect(tab.page.locator("#verdict-name")).to_have_text(name, timeout=SOON_MS)
    expect(tab.page.locator("#verdict-summary")).to_contain_text(summary, timeout=SOON_MS)
    expect(tab.page).to_have_title(re.compile(f"^{name}: .*{re.escape(summary)}", re.IGNORECASE), timeout=SOON_MS)


def starts_with(tab, table, *names):
    """Waits until a table's first rows have these names."""
    cells = tab.page.locator(f"{table} tbody tr:nth-child(-n+{len(names)}) th .name:first-child")
    expect(cells).to_have_text(list(names), timeout=SOON_MS)


def line_segments(tab, chart):
    return tab.page.get_attribute(f"{chart} .line-a", "d").count("M")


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
            has_verdict(tab, "Needs attention", "2 of 3 servers up")
            starts_with(tab, "#server-table", "cs2", "cs1", "cs3")
            cluster.dev("start", "cs2")
            expect(row).not_to_contain_text("down", use_inner_text=True, timeout=20_000)
            assert not tab.errors
            # Without the master, the page must not present old data as current.
            tab.allowed = ANY_ERROR
            cluster.dev("kill", "master")
            has_verdict(tab, "Connection lost", "state of the cluster is unknown")
            shows(tab, ["Show the old data from"], ["Servers up", "cs1"])


def test_keyboard_dark_mode_and_phone(browser):
    with Cluster("--servers", 2, "--replicas", 2) as cluster, status_page(browser, page_url(cluster)) as tab:
        tab.keys("Tab")
        assert tab.page.evaluate("document.activeElement.className") == "skip"
        reached = set()
        for _ in range(80):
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
            fits_a_phone(tab)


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


def test_any_master_serves_the_page_through_role_changes(browser):
    with Cluster("--masters", 3) as cluster:
        leader, (first, second) = wait_for_masters(cluster)
        full = ["Masters up\n3 of 3", "Failures tolerated: 1", "Chunk servers", "cs1", "master1", "master2", "master3"]
        with status_page(browser, page_url(cluster, second)) as tab:
            shows(tab, [*full, f"via {second}"], ["No leader", "Request latency"])
            expect(tab.page.locator("#master-table tr", has_text="serves this page")).to_contain_text(second)
            # Each master has a bar for its disk and one for its memory.
            expect(tab.page.locator("#master-table .bar")).to_have_count(6)
            assert tab.page.request.get(f"{page_url(cluster, second)}api/v1/history?leader=1").status == 200
            fits_a_phone(tab)
        with status_page(browser, page_url(cluster, leader)) as tab:
            # A request for the history can coincide with an election.
            tab.allowed = ["503"]
            shows(tab, [*full, "Request latency"], ["via master", "tolerate no failure"])
            cluster.dfs("master", "hand-over", first)
            shows(tab, [*full, f"via {leader}"], ["No leader", "Connection lost"])
            wait_for_masters(cluster)
            cluster.dfs("master", "hand-over", leader)
            shows(tab, [*full, "Request latency"], ["via master"])

            cluster.dev("kill", first)
            shows(tab, [f"Master {first} is down", "The masters tolerate no failure", "Masters up\n2 of 3"])
            cluster.dev("kill", second)
            shows(tab, ["knows no leader", "No leader for", f"Continue on {first}"], ["Chunk servers", "Connection lost"])
            has_verdict(tab, "No leader")
            cluster.dev("start", first)
            shows(tab, ["Chunk servers"], ["no leader", "No leader"])


def test_single_master_shows_its_resources_and_client_versions(browser, cluster):
    with status_page(browser, page_url(cluster)) as tab:
        shows(tab, ["Chunk servers", "single master"], ["Masters up", "tolerate"])
        for column in ("Disk", "Memory"):
            expect(tab.page.locator(f"#master-table [data-label={column}]")).to_contain_text("free of", timeout=SOON_MS)
        version = json.loads(cluster.dfs("--json", "status").stdout)["version"]
        shows(tab, [version], ["or older"], "#mount-table", SOON_MS)


def test_day_view_shows_the_history_saved_before_a_restart(browser):
    with Cluster("--servers", 1, "--replicas", 1) as cluster:
        cluster.dev("stop", "master")
        (cluster.dir / "cluster/master/history.json").write_text(json.dumps({"format": 1, "day": day_with_gap()}))
        cluster.dev("start", "master")
        with status_page(browser, page_url(cluster)) as tab:
            tab.button("24 hours")
            until("two runs of samples", lambda: line_segments(tab, "#used-space") >= 2, SOON_MS / 1000)
            assert "TiB" in tab.page.text_content("#used-space")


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


def test_verdict_follows_the_alerts_and_the_connection(browser):
    note, warning = alert("info", "cs3 is drained"), alert("warning", "Only 7% of the disk space is free", "Add disks.")
    healthy = view(alerts=[note], servers_up=2)
    healthy["servers"]["servers"][1] |= {"up": False, "maintenance_ms": 60_000}
    with MockMaster(healthy) as master, status_page(browser, master.url) as tab:
        has_verdict(tab, "Healthy", "2 of 3 servers up")
        shows(tab, ["cs3 is drained", "up to date"])
        expect(tab.page.locator("#master-table")).to_contain_text("401 GiB free of 900 GiB44.0 GiB free of 64.0 GiB")
        assert tab.page.locator(FAULTS).count() == 0
        master.send("view", view(alerts=[warning, note]))
        has_verdict(tab, "Needs attention", "1 warning")
        master.send("view", view(alerts=[alert("critical", "Unrecoverable blocks: 1"), warning]))
        has_verdict(tab, "Critical", "1 critical alert, 1 warning")
        message = "this master is a follower and knows no leader"
        master.send("standby", {"message": message, "alerts": [], "group": group(leader=None, serving=False)})
        has_verdict(tab, "No leader", "knows no leader")
        expect(tab.page.locator("#tiles")).to_be_hidden()
        master.send(None, None)
        has_verdict(tab, "Connection lost")
        master.send("view", {**view(), "master": None, "via": "master2"})
        has_verdict(tab, "Healthy")
        expect(tab.page.locator("#master-table tr", has_text="serves this page")).to_contain_text("master2")
        assert tab.page.locator(FAULTS).count() == 0


def test_activity_is_shown_by_user_client_and_job(browser):
    with MockMaster(view()) as master, status_page(browser, master.url) as tab:
        shows(tab, ["uid 4001", "12,000/s", "93 %", "12 ms/s"], [], "#activity", SOON_MS)
        for by, name in [("client", "node7:/mnt/dfs"), ("job", "slurm:42 (uid 4001)")]:
            tab.page.click(f"#by-{by}")
            starts_with(tab, "#activity-table", name)


def test_lost_racks_fit_a_phone(browser):
    others = [alert("warning", f"Problem {'W' * 40}", f"Remedy {number}.") for number in range(30)]
    degraded = view(1000, 1000, down=range(1, 301))
    degraded["alerts"] += others
    degraded["servers"]["servers"][0]["name"] = "W" * 200
    degraded["sessions"]["sessions"][0] |= {"name": "W" * 200, "connected": False}
    with MockMaster(degraded, day_with_gap()) as master, status_page(browser, master.url, **PHONE) as tab:
        page = tab.page
        has_verdict(tab, "Needs attention", "330 warnings, 700 of 1,000 servers up")
        assert page.locator("#verdict").bounding_box()["y"] < 60
        assert page.locator("#tiles").bounding_box()["y"] < PHONE["viewport"]["height"]
        tab.button("Show 299 similar")
        shows(tab, ["cs300 is down"], [], "#alerts")
        tab.button("Show 28 more alerts")
        shows(tab, ["Remedy 29."], [], "#alerts")
        tab.button("24 hours")
        targets = page.locator("button:visible, nav a, label, input[type=search]:visible")
        assert min(targets.evaluate_all("(all) => all.flatMap((one) => [one.offsetWidth, one.offsetHeight])")) >= 44
        fits_a_phone(tab)


def test_sort_filter_and_limit_survive_updates_of_1000_servers(browser):
    with MockMaster(view(1000, 1000, down=[700])) as master, status_page(browser, master.url) as tab:
        page, rows = tab.page, tab.page.locator("#server-table tbody tr")
        starts_with(tab, "#server-table", "cs700", "cs1", "cs2")
        expect(rows).to_have_count(20)
        page.get_by_label("Each disk").check()
        expect(rows.first).to_contain_text("/srv/disk3")
        page.get_by_label("Each disk").uncheck()

        out = page.locator("#server-table thead th", has_text="Out")
        out.get_by_role("button").focus()
        # A server that is down has no rate, and comes last in both directions.
        for order, names in [("descending", ["cs1000", "cs999"]), ("ascending", ["cs1", "cs2"]), (None, ["cs700"])]:
            tab.keys("Enter")
            starts_with(tab, "#server-table", *names)
            assert out.get_attribute("aria-sort") == order
        tab.keys("Space")

        search = page.get_by_label("Filter servers")
        for text, shown in [("RACK=r17 down", "1 of 1 matching"), ("nothing", "No server matches"), ("cs9", "20 of 111")]:
            search.fill(text)
            shows(tab, [shown], [], "#servers", SOON_MS)
        tab.button("Show 91 more")
        search.focus()
        page.evaluate("scrollBy(0, 400)")
        top = rows.first.bounding_box()["y"]

        # The update adds an alert above the table, and changes its first and last rows.
        changed = view(1000, 1000, down=[700], alerts=[alert("critical", "Unrecoverable blocks: 1")])
        changed["servers"]["servers"][949]["traffic"]["bytes_out_per_s"] = 10**10
        changed["servers"]["servers"][8]["replicas"] = 123_456_789
        master.send("view", changed)
        starts_with(tab, "#server-table", "cs950", "cs999")
        expect(search).to_be_focused()
        expect(search).to_have_value("cs9")
        expect(rows).to_have_count(111)
        assert out.get_attribute("aria-sort") == "descending"
        assert rows.first.bounding_box()["y"] == pytest.approx(top, abs=1)
        rows.last.scroll_into_view_if_needed()
        expect(rows.last).to_contain_text("123,456,789", timeout=SOON_MS)

        page.get_by_label("Filter clients").fill("0.5.0")
        shows(tab, ["0.5.0", "10 of 100 matching clients"], ["0.4.0"], "#mounts", SOON_MS)


def test_day_view_shows_gaps_and_refreshes_every_minute(browser):
    with MockMaster(view(), day_with_gap()) as master, status_page(browser, master.url) as tab:
        page = tab.page
        page.clock.install()
        expect(page.locator("#used-space")).to_be_hidden()
        tab.button("24 hours")
        for chart in ("#throughput", "#requests", "#latency", "#used-space", "#servers-up", "#below-goal"):
            expect(page.locator(f"{chart} .gap")).to_have_count(1, timeout=SOON_MS)
            assert line_segments(tab, chart) == 2
            assert "−24 h" in page.text_content(chart)
        page.locator("#servers-up .gap").hover(force=True)
        shows(tab, ["no samples", "used 54.0 TiB"], [], "#load", SOON_MS)

        del master.day[100]
        page.clock.fast_forward(61_000)
        expect(page.locator("#used-space .gap")).to_have_count(2, timeout=SOON_MS)
        tab.button("30 minutes")
        expect(page.locator("#used-space")).to_be_hidden()
        assert " min" in page.text_content("#throughput")
