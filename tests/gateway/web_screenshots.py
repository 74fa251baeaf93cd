"""Regenerates the screenshots of docs/guide/browser.md: scripts/test-gateway.sh web_screenshots.py"""

import os
from pathlib import Path

from harness import PASSWORD, Account
from web_browser import PHONE, Tab, chromium
from web_client import create

IMAGES = Path(__file__).parents[2] / "docs/img"
# Sizes in KiB; `None` is a directory.
FILES = {"Measurements": None, "Photos": None, "budget.csv": 18, "field notes.md": 7, "interview.mp3": 31_400}
FILES |= {"report 2026.pdf": 2_310, "site plan.png": 840, "walkthrough.mp4": 212_000}


def populate(cluster):
    cluster.dfs("user", "add", "demo", "--uid", 19999, "--root", "/home/demo", "--password-stdin", input=PASSWORD)
    account = Account("demo", 19999, cluster.mount / "home/demo", "", "")
    cluster.dfs("quota", "set", account.home, "--bytes", "1G")
    for number, (name, kib) in enumerate(FILES.items()):
        create(account, {f"Survey/{name}": kib and bytes(kib << 10)})
        os.utime(account.home / "Survey" / name, (0, 1_790_000_000 + number * 567_890))
    return account


def test_screenshots(cluster, gateway):
    account, url = populate(cluster), f"{gateway.web_url}/#/files/Survey"
    with chromium() as browser:
        desktop = Tab(browser, url, viewport={"width": 1210, "height": 680}).login(account)
        desktop.row("report 2026.pdf").get_by_role("checkbox").click()
        phone = Tab(browser, url, color_scheme="dark", **PHONE).login(account)
        for name, tab in {"desktop": desktop, "phone": phone}.items():
            tab.says("of 1 GiB used")
            tab.page.screenshot(path=IMAGES / f"browser-{name}.png")
            tab.close()
