"""Regenerates the screenshots of docs/guide/browser.md: scripts/test-gateway.sh web_screenshots.py"""

import colorsys
import io
import math
import os
from pathlib import Path

from harness import PASSWORD, Account
from PIL import Image, ImageDraw
from playwright.sync_api import expect
from web_browser import PHONE, Tab, chromium
from web_client import create

IMAGES = Path(__file__).parents[2] / "docs/img"
# Sizes in KiB; `None` is a directory.
FILES = {"Measurements": None, "Photos": None, "budget.csv": 18, "field notes.md": 7, "interview.mp3": 31_400}
FILES |= {"report 2026.pdf": 2_310, "site plan.png": 840, "walkthrough.mp4": 212_000}


def landscape(number):
    """Returns a JPEG of hills under a sun."""

    def colour(shift, lightness):
        return tuple(round(255 * value) for value in colorsys.hls_to_rgb((0.55 + number * 0.13 + shift) % 1, lightness, 0.45))

    width, height = (900, 1200) if number % 5 == 3 else (1600, 1200)
    image, data = Image.new("RGB", (width, height), colour(0, 0.8)), io.BytesIO()
    draw = ImageDraw.Draw(image)
    draw.circle((200 + number * 370 % (width - 400), 280), 110, "#fff6d8")
    for hill in range(1, 5):
        ridge = [(x, 380 + 150 * hill + 90 * math.sin(x / (130 + 50 * hill) + number * hill)) for x in range(0, width + 1, 10)]
        draw.polygon([*ridge, (width, height), (0, height)], colour(0.02 * hill, 0.72 - 0.13 * hill))
    image.save(data, "JPEG")
    return data.getvalue()


def populate(cluster):
    cluster.dfs("user", "add", "demo", "--uid", 19999, "--root", "/home/demo", "--password-stdin", input=PASSWORD)
    account = Account("demo", 19999, cluster.mount / "home/demo", "", "")
    cluster.dfs("quota", "set", account.home, "--bytes", "1G")
    create(account, {f"Survey/Photos/site {number + 1}.jpg": landscape(number) for number in range(12)})
    create(account, {"Survey/Measurements/levels.csv": bytes(5 << 20)})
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
        phone.row("Photos").tap()
        expect(phone.row("site 6.jpg").locator("img")).to_be_visible()
        for name, tab in {"desktop": desktop, "phone": phone}.items():
            tab.says("of 1 GiB used")
            tab.page.screenshot(path=IMAGES / f"browser-{name}.png")
            tab.close()
