"""The status page of a secure cluster whose masters are on separate hosts, and what it says under failures and load."""

import contextlib
import re
import shutil
import socket
import subprocess
import sys
from urllib.parse import urlsplit

import pytest
from dev_cluster import DevCluster, new_directory, tails
from harness import BIN, Cluster, run, until
from playwright.sync_api import expect
from test_status_page import (
    ANY_ERROR,
    has_verdict,
    shows,
    status_page,
    wait_for_masters,
    write_3_mib,
)

# A browser keeps separate cookies for each of these.
HOSTS = {"m1": "127.0.104.1", "m2": "127.0.104.2", "m3": "127.0.104.3"}
NOBODY = 65534
# Small reads that bypass the caches. They are too few to count as saturating a server, however busy the machine is.
READER = """
import mmap, os, random, sys, time
os.setuid(int(sys.argv[2]))
file, block = os.open(sys.argv[1], os.O_RDONLY | os.O_DIRECT), mmap.mmap(-1, 4096)
while True:
    os.preadv(file, [block], random.randrange(os.fstat(file).st_size // 4096) * 4096)
    time.sleep(0.15)
"""


def free_address(host):
    with socket.create_server((host, 0)) as server:
        return f"{host}:{server.getsockname()[1]}"


class Masters(DevCluster):
    """Three masters, whose admin ports listen on all addresses, as they do after `dfs setup master`."""

    def __init__(self):
        super().__init__(new_directory("dfs-status-test."))
        self.addresses, self.processes = {name: free_address(host) for name, host in HOSTS.items()}, {}
        self.master = ",".join(self.addresses.values())

    def form(self):
        first, *others = HOSTS
        run(BIN / "dfs-master", "init", "--data", self.dir / first, "--advertise", self.addresses[first], env=self.env)
        self.env["DFS_CREDENTIAL"] = str(next((self.dir / first).rglob("admin.credential")))
        self.start(first)
        for name in others:
            token = self.dfs("token", "create", "--role", "master").stdout
            place = ("--data", self.dir / name, "--advertise", self.addresses[name], "--name", name)
            self.dfs("join", "--token-file", "-", *place, input=token)
            self.start(name)
        until("three voters", lambda: len(wait_for_masters(self)[1]) == 2)

    def start(self, name):
        ready = self.dir / f"{name}.port"
        command = [BIN / "dfs-master", "run", "--data", self.dir / name, "--name", name, "--listen", self.addresses[name]]
        command += ["--port-file", ready, "--admin", "0.0.0.0:0", "--admin-port-file", self.dir / f"{name}.admin"]
        # A busy machine must not change the leader.
        command += ["--election-timeout", "3s"]
        with (self.dir / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(command, stderr=log, env=self.env)
        until(f"{name} listens", ready.exists)

    def page(self, name):
        return f"https://{HOSTS[name]}:{(self.dir / f'{name}.admin').read_text().split(':')[1].strip()}/"

    def kill(self, name):
        self.processes[name].kill()
        self.processes[name].wait()

    def close(self):
        for name in self.processes:
            self.kill(name)
        print(tails(self.dir.glob("*.log")))
        shutil.rmtree(self.dir)


def test_login_continues_on_another_host_after_the_leader_is_killed(browser):
    with contextlib.closing(Masters()) as masters:
        masters.form()
        token, credential = masters.dfs("token", "create", "--role", "monitor").stdout, masters.dir / "watcher.credential"
        masters.dfs("join", "--name", "watcher", "--token-file", "-", "--credential", credential, input=token)
        link = masters.dfs("--credential", credential, "page", "--for", "1h").stdout.strip()
        with status_page(browser, link, ignore_https_errors=True) as tab:
            page, tab.allowed = tab.page, ANY_ERROR
            leader, (second, third) = wait_for_masters(masters)
            assert urlsplit(page.url).port == urlsplit(masters.page(leader)).port
            shows(tab, ["Masters up\n3 of 3", "No chunk server is up"], ["Healthy", "Continue on"])
            assert page.request.get(masters.page(second)).status == 401
            assert page.request.get(f"{masters.page(second)}links").status == 401
            bearer = {"Authorization": f"Bearer {masters.dfs('page', '--bearer').stdout.strip()}"}
            without_login = page.request.get(f"{page.url}links", headers=bearer).json()
            assert {one["url"] for one in without_login} == {masters.page(second), masters.page(third)}

            masters.kill(leader)
            has_verdict(tab, "Connection lost", f"updates from {leader}, the last known leader")
            shows(tab, [f"Continue on {second}", f"Continue on {third}"], ["3 of 3", "Failures tolerated", f"Continue on {leader}"])
            page.get_by_role("button", name="Show the old data from").click()
            shows(tab, ["Masters up\n3 of 3", "Hide the old data from"])
            page.get_by_role("button", name="Hide the old data from").click()

            onward = page.get_by_role("link", name=f"Continue on {second}")
            link = onward.get_attribute("href")
            with contextlib.closing(browser.new_context(ignore_https_errors=True)) as stranger:
                assert "for another master" in stranger.request.get(link.replace(masters.page(second), masters.page(third))).text()
                onward.click()
                shows(tab, [f"Master {leader} is down", "Masters up\n2 of 3"])
                assert page.url == masters.page(second)
                assert "already used" in stranger.request.get(link).text()
            first_login, second_login = sorted(tab.context.cookies(), key=lambda cookie: cookie["secure"])
            assert second_login["domain"] == HOSTS[second]
            assert second_login["expires"] == pytest.approx(first_login["expires"], abs=5)

            masters.dfs("credential", "revoke", "watcher")
            shows(tab, ["was revoked"], [], "#login")


@pytest.fixture(scope="module")
def slow_cluster():
    """One replica, on one of two servers that can each serve 2 MB/s."""
    with Cluster("--secure", "--servers", 2, "--replicas", 1, "--", "cs", "--capacity", "2MB/s") as cluster:
        write_3_mib(cluster.mount / "file")
        yield cluster


def test_hot_chunk_shows_the_threshold_that_applies_and_its_reader(browser, slow_cluster):
    cluster, file = slow_cluster, slow_cluster.mount / "file"

    def policy():
        return dict(re.split(r":?\s{2,}", line, maxsplit=1) for line in cluster.dfs("policy", "show").stdout.splitlines())

    assert policy()["basis"] == "a quarter of the median server's capacity of 2 MB/s"
    assert policy()["max threshold"] == "auto (at most 0.5 MB/s per replica)"
    reader = subprocess.Popen([sys.executable, "-c", READER, file, str(NOBODY)])
    try:
        with status_page(browser, cluster.dfs("page").stdout.strip()) as tab:
            expect(tab.page.locator("#activity")).to_contain_text(f"nobody, uid {NOBODY}")
            shows(tab, ["max 0.5 MB/s (a quarter of the median server's capacity of 2 MB/s)"], [], "#heat-note")
            # In requests, a chunk's threshold depends on the size of its reads: 0.5 MB/s is 122 reads of 4 KiB.
            cluster.dfs("policy", "set", "--min-threshold", "1req/s")
            expect(tab.page.locator("#heat-table [data-label^=Threshold]")).to_have_text(re.compile(r"^12\d req/s$"))
            assert re.fullmatch(r"max 12\d req/s, min 1 req/s per replica of /file:0", policy()["busiest chunk"])
            cluster.dfs("policy", "set", "--min-threshold", "100req/s")
            shows(tab, ["max 300 req/s (three times the min threshold)"], [], "#heat-note")
            assert "three times the min threshold" in cluster.dfs("chunk", "explain", file).stdout
            cluster.dfs("policy", "set", "--max-threshold", "900req/s")
            shows(tab, ["max 900 req/s (set by the operator)"], [], "#heat-note")
    finally:
        reader.kill()
        reader.wait()


def test_alerts_promise_no_reads_of_unavailable_chunks_and_every_section_has_a_link(browser, slow_cluster):
    with status_page(browser, slow_cluster.dfs("page").stdout.strip()) as tab:
        for server in ("cs1", "cs2"):
            slow_cluster.dev("kill", server)
        shows(tab, ["Chunks with no available replica: 1"], [], "#alerts")
        tab.page.locator("#more-alerts").dispatch_event("click")
        shows(tab, ["cs1 is down", "Only data with enough replicas"], ["Reads use the other replicas"], "#alerts")
        sections = tab.page.locator("section[id]").evaluate_all("(all) => all.map((one) => `#${one.id}`)")
        assert tab.page.locator("nav a").evaluate_all("(all) => all.map((one) => one.hash)") == sections
