"""The file browser shows what is true now: previews, the storage bar, and the reasons of failed downloads."""

import codecs
import io
import os
import re
import unicodedata
import zipfile

from harness import Cluster
from playwright.sync_api import expect
from web_browser import PHONE, png
from web_client import Web, create


def test_preview_and_thumbnail_follow_the_contents(gateway, account, open_tab):
    """The pictures have the same size and time, as after `cp -p`."""
    web = Web.login(gateway, account)

    def replace(width):
        web.put("a.png", png(width, 10).ljust(1000, b"\0"), conflict="replace", modified=1_700_000_000_000)

    def previews(width):
        tab.link("a.png")
        expect(tab.dialog.locator("img")).to_have_js_property("naturalWidth", width)
        tab.button("Close preview")
        expect(tab.page).to_have_url(re.compile("^[^?]*$"))

    replace(20)
    tab = open_tab().login(account)
    thumbnail = tab.row("a.png").locator("img")
    expect(thumbnail).to_have_js_property("naturalWidth", 20)
    previews(20)
    replace(30)
    previews(30)
    tab.page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    expect(thumbnail).to_have_js_property("naturalWidth", 30)
    tab.act("a.png", "Versions")
    tab.confirm("Restore")
    expect(thumbnail).to_have_js_property("naturalWidth", 20)
    previews(20)
    tab.allowed = ["404"]
    web.post("delete", path="a.png")
    tab.link("a.png")
    tab.says("It was renamed, moved or deleted.")


def test_preview_of_utf16(account, open_tab):
    text = "Grüße 😀"
    create(account, {"1.txt": codecs.BOM_UTF16_LE + f"{text}1".encode("utf-16-le"), "2.txt": codecs.BOM_UTF16_BE + f"{text}2".encode("utf-16-be"), "3.txt": b""})
    tab = open_tab().login(account)
    tab.allowed = ["416"]
    tab.link("1.txt")
    for number in (1, 2):
        expect(tab.dialog.locator("pre")).to_have_text(f"{text}{number}")
        tab.button("Next file")
    tab.says("This file is empty")
    assert tab.download(lambda: tab.confirm("Download")) == ("3.txt", b"")


def test_storage_bar_shows_the_tightest_quota(cluster, account, open_tab, tmp_path):
    create(account, {"small": None, "plain": None})
    cluster.dfs("quota", "set", account.home, "--bytes", "50M")
    cluster.dfs("quota", "set", account.home / "small", "--bytes", "3M")
    cluster.dfs("quota", "set", "--user", account.uid, "--bytes", "20M")
    tab = open_tab().login(account)
    bar = tab.page.locator(".quota")
    expect(bar).to_have_text("0 B of 20 MiB used")
    (tmp_path / "big").write_bytes(os.urandom(9 << 20))
    tab.upload(tmp_path / "big")
    expect(bar).to_have_text("9 MiB of 20 MiB used")
    tab.link("small")
    expect(bar).to_have_text("0 B of 3 MiB used")
    cluster.dfs("quota", "set", "--group", account.uid, "--bytes", "10M")
    tab.link("Files")
    expect(bar).to_have_text("9 MiB of 10 MiB used by your group")
    for owner in ("--user", "--group"):
        cluster.dfs("quota", "remove", owner, account.uid)
    tab.link("plain")
    expect(bar).to_have_text("9 MiB of 50 MiB used")


def test_failed_downloads_are_explained(gateway, account, open_tab):
    create(account, {"a": b"a", "closed": b"", "d/e": b"", "shared.txt": b"shared"})
    (account.home / "closed").chmod(0)
    web, tab, downloads = Web.login(gateway, account), open_tab().login(account), []
    tab.allowed = ["403", "404"]
    tab.page.on("download", lambda download: downloads.append(download))
    web.post("move", **{"from": "a", "to": "b"})
    tab.act("a", "Download")
    tab.says("Cannot download “a”: it was renamed, moved or deleted.")
    tab.shows("d", "b", "closed", "shared.txt")
    tab.act("closed", "Download")
    tab.says(re.compile("Cannot download “closed”: .*permission denied"))
    web.post("delete", path="d")
    tab.act("d", "Download")
    tab.says("Cannot download the archive: the folder was renamed, moved or deleted.")
    assert not downloads

    link, _ = web.share("shared.txt")
    visitor = open_tab(link["url"] + "/")
    visitor.allowed = ["404"]
    expect(visitor.page.locator("pre")).to_have_text("shared")
    web.post("move", **{"from": "shared.txt", "to": "new.txt"})
    visitor.button("Download")
    expect(visitor.page.get_by_role("heading", level=1)).to_have_text("new.txt")
    assert visitor.download(lambda: visitor.button("Download")) == ("new.txt", b"shared")
    web.delete("links", id=link["id"])
    visitor.button("Download")
    visitor.says("Cannot download “new.txt”: this link has expired or was revoked")
    visitor.says("This link does not work")
    visitor.page.goto(link["url"] + "/api/file?path=new.txt")
    expect(visitor.page.get_by_role("heading")).to_have_text("Cannot open this page")


def test_link_during_an_outage(open_tab):
    with Cluster("--servers", 1, "--replicas", 1) as cluster:
        account = cluster.account()
        create(account, {"d/a": b""})
        link, _ = Web.login(cluster.gateway(), account).share("d")
        cluster.dev("pause", "master")
        try:
            visitor = open_tab(link["url"])
            visitor.says("The server is slow to respond")
        finally:
            cluster.dev("resume", "master")
        visitor.shows("a")


def test_archive_has_the_browsers_local_time(account, open_tab):
    create(account, {"d/a": b""})
    os.utime(account.home / "d/a", (1_700_000_000, 1_700_000_000))
    tab = open_tab(timezone_id="Asia/Tokyo").login(account)
    _, data = tab.download(lambda: tab.act("d", "Download"))
    assert zipfile.ZipFile(io.BytesIO(data)).getinfo("a").date_time == (2023, 11, 15, 7, 13, 20)


def test_double_click_opens_one_folder(account, open_tab):
    def double_click(locator, opened):
        """Waits between the clicks until the first has had its effect."""
        box, mouse = locator.bounding_box(), tab.page.mouse
        mouse.click(box["x"] + 4, box["y"] + box["height"] / 2)
        expect(opened).to_be_visible()
        with_second = []
        tab.page.on("request", lambda request: with_second.append(request.url))
        mouse.down(click_count=2)
        mouse.up(click_count=2)
        tab.page.wait_for_timeout(300)
        assert not [url for url in with_second if "/list" in url]
        expect(opened).to_be_visible()

    accented = unicodedata.normalize("NFD", "été")
    create(account, {"one/two/three": None, f"one/{accented}x": None, "file": b""})
    tab = open_tab().login(account)
    tab.act("file", "Move")
    double_click(tab.dialog.get_by_role("button", name="one"), tab.dialog.get_by_role("button", name="two"))
    tab.dialog.get_by_label("Filter folders").fill("été")
    expect(tab.dialog.locator(".choices button")).to_have_text([f"{accented}x"])
    tab.confirm("Cancel")
    double_click(tab.row("one").get_by_role("link"), tab.row("two"))
    tab.row("two").locator(".cell").last.dblclick()
    tab.shows("three")


def test_phone_has_large_buttons_and_shows_the_expiry(gateway, account, open_tab):
    folder = "A folder with a long name"
    create(account, {f"{folder}/album/note": b"note"})
    Web.login(gateway, account).share(f"{folder}/album", upload=True, password="12345678")
    tab = open_tab(f"{gateway.web_url}/#/files/", **PHONE).login(account)
    tab.page.get_by_role("searchbox").fill("note")
    tab.keys("Enter")
    tab.row("note").get_by_role("checkbox").tap()
    expect(tab.page.locator(".selection button")).to_have_count(9)
    boxes = [button.bounding_box() for button in tab.page.locator(".selection button").all()]
    assert len(boxes) == 9 and all(box["width"] >= 44 and box["x"] + box["width"] <= 360 for box in boxes)
    tab.link("Shared links")
    # Measures the text's last character against the element that clips it.
    overflow = """small => {
        const [range, walker] = [new Range(), document.createTreeWalker(small, NodeFilter.SHOW_TEXT)];
        while (walker.nextNode()) range.selectNodeContents(walker.currentNode);
        const [text, row] = [range.getBoundingClientRect(), small.closest('.row').getBoundingClientRect()];
        return Math.max(text.right - small.getBoundingClientRect().right, text.bottom - row.bottom);
    }"""
    assert tab.row("album").locator("small").evaluate(overflow) <= 0
