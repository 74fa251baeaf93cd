"""The file browser in Chromium. Every test fails on an error in the console that it has not allowed."""

import io
import os
import re
import wave

from playwright.sync_api import expect
from web_browser import PHONE, png
from web_client import PART, Web, create, unzip


def test_login_deep_link_history_search_and_password(gateway, account, open_tab):
    markup = "<img src=x onerror=alert(1)> #?%20"
    create(account, {f"{markup}/File 10": b"1", f"{markup}/file 9": b"22", f"{markup}/z": None, "top": b""})
    tab = open_tab(f"{gateway.web_url}/#/files/%3Cimg%20src%3Dx%20onerror%3Dalert(1)%3E%20%23%3F%2520")
    tab.allowed = ["403", "401", "404"]
    tab.page.get_by_label("Name").fill(account.name)
    tab.page.get_by_label("Password").fill("wrong")
    tab.button("Log in")
    tab.says("The name or the password is wrong.")
    tab.login(account).shows("z", "file 9", "File 10")
    expect(tab.page.get_by_role("heading", level=1)).to_have_text(markup)
    tab.button("Name")
    tab.shows("z", "File 10", "file 9")
    tab.button("Size")
    tab.shows("z", "file 9", "File 10")
    tab.link("Files")
    tab.shows(markup, "top")
    tab.page.go_back()
    tab.shows("z", "file 9", "File 10")
    tab.page.go_forward()
    tab.shows(markup, "top")
    tab.page.get_by_role("searchbox").fill("FILE 1")
    tab.keys("Enter")
    tab.shows("File 10")
    tab.act("File 10", "Show in folder")
    expect(tab.row("File 10")).to_have_class(re.compile("cursor"))

    tab.button(account.name)
    tab.page.get_by_role("menuitem", name="Change password").click()
    for label, value in {"Current password": account.password, "New password": "12345678", "Repeat the new password": "12345678"}.items():
        tab.page.get_by_label(label, exact=True).fill(value)
    tab.confirm("Change password")
    tab.says("Changed your password.")
    tab.context.clear_cookies()
    tab.link("z")
    account.password = "12345678"
    tab.login(account).says("This folder is empty")
    tab.page.evaluate("location.hash = '#/files/missing'")
    tab.says("This folder does not exist")
    tab.button(account.name)
    tab.page.get_by_role("menuitem", name="Log out").click()
    tab.says("Log in to dfs")


def test_upload_drop_and_conflicts(account, open_tab, tmp_path):
    for name in ("a.txt", "b.txt", "picked/x/y", "dropped/sub/z"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "dropped/empty").mkdir()
    both = [tmp_path / "a.txt", tmp_path / "b.txt"]
    tab = open_tab().login(account)
    tab.allowed = ["409"]
    tab.upload(both)
    tab.shows("a.txt", "b.txt")
    tab.upload(tmp_path / "picked", "Folder")
    tab.shows("picked", "a.txt", "b.txt")
    tab.drop([tmp_path / "dropped"], tab.row("a.txt"))
    tab.shows("dropped", "picked", "a.txt", "b.txt")
    tab.drop(both, tab.row("picked"))
    tab.says("Uploaded 2 files")
    files = {str(path.relative_to(account.home)): path.read_text() for path in account.home.rglob("*/*") if path.is_file()}
    assert files == {"picked/x/y": "picked/x/y", "dropped/sub/z": "dropped/sub/z", "picked/a.txt": "a.txt", "picked/b.txt": "b.txt"}
    assert (account.home / "dropped/empty").is_dir()

    tab.upload(both[0])
    tab.says("Already uploaded")
    for path in both:
        path.write_text("changed")
    tab.upload(both[0])
    tab.confirm("Skip")
    tab.says("Skipped")
    tab.upload(both[0])
    tab.confirm("Keep both")
    tab.says("Uploaded 1 file")
    assert (account.home / "a.txt").read_text() == "a.txt" and (account.home / "a (2).txt").read_text() == "changed"
    tab.upload(both)
    tab.page.get_by_label("Do this for all conflicts").check()
    tab.confirm("Replace")
    tab.says("Uploaded 2 files")
    assert (account.home / "a.txt").read_text() == (account.home / "b.txt").read_text() == "changed"


def test_upload_resumes_after_a_reload_and_a_restart(cluster, account, open_tab, tmp_path):
    data, gateway = os.urandom(2 * PART + 5), cluster.gateway()
    (tmp_path / "big").write_bytes(data)
    tab = open_tab(gateway.web_url).login(account)
    tab.allowed = ["net::ERR_"]
    parts = []
    tab.page.on("response", lambda response: parts.extend(re.findall(r"&part=(\d+)", response.url)))
    tab.page.on("dialog", lambda dialog: dialog.accept())
    tab.page.route(re.compile("part=1"), lambda route: route.abort())
    tab.upload(tmp_path / "big")
    tab.says("Connection lost")
    tab.page.reload()
    tab.page.unroute_all()
    tab.says("8 MiB of 16 MiB. Choose the file again")
    assert os.listdir(account.home) == []

    gateway.stop()
    with tab.page.expect_file_chooser() as chooser:
        tab.button("Resume")
    chooser.value.set_files(tmp_path / "big")
    tab.says("Connection lost")
    gateway.start()
    tab.shows("big")
    assert (account.home / "big").read_bytes() == data and parts == ["0", "1", "2"]
    tab.page.close()
    gateway.stop()


def test_previews_run_nothing(gateway, account, open_tab):
    sound = io.BytesIO()
    with wave.open(sound, "wb") as writer:
        writer.setparams((1, 2, 8000, 0, "NONE", ""))
        writer.writeframes(bytes(16000 * 60))
    script = "<script>console.error('ran')</script>"
    svg = f'<svg xmlns="http://www.w3.org/2000/svg" width="7" height="7">{script}</svg>'
    files = {"1.png": png(40, 30), "2.html": script.encode(), "3.svg": svg.encode(), "4.wav": sound.getvalue(), "5.bin": b"\0"}
    create(account, files)
    tab = open_tab().login(account)
    tab.link("1.png")
    expect(tab.dialog.locator("img")).to_have_js_property("naturalWidth", 40)
    tab.keys("ArrowRight")
    expect(tab.dialog.locator("pre")).to_have_text(script)
    tab.keys("ArrowRight")
    expect(tab.dialog.locator("img")).to_have_js_property("naturalWidth", 7)
    tab.button("Next file")
    expect(tab.dialog.locator("audio")).to_have_js_property("duration", 60)
    assert tab.dialog.locator("audio").evaluate("audio => audio.seekable.end(0)") == 60
    tab.keys("ArrowRight")
    tab.says("No preview for this file")
    tab.page.go_back()
    expect(tab.dialog).to_be_hidden()
    tab.link("2.html")
    tab.page.reload()
    assert tab.download(lambda: tab.confirm("Download")) == ("2.html", script.encode())
    tab.keys("Escape")
    expect(tab.page).to_have_url(f"{gateway.web_url}/#/files/")
    assert tab.download(lambda: tab.page.evaluate("location = '/api/file?path=3.svg'"))[0] == "3.svg"


def test_rename_move_download_trash_versions_and_snapshots(gateway, account, open_tab):
    create(account, {"a": b"first", "b": b"b", "c": b"c", "d/b": b"other"})
    Web.login(gateway, account).put("a", b"second", conflict="replace")
    tab = open_tab().login(account)
    tab.allowed = ["409"]
    tab.act("a", "Versions")
    tab.confirm("Restore")
    expect(tab.row("a")).to_contain_text("5 B")
    tab.act("a", "Rename")
    tab.page.keyboard.type("b\n")
    tab.says("“b” already exists")
    tab.dialog.get_by_label("Name").fill("a2")
    tab.confirm("Rename")
    tab.shows("d", "a2", "b", "c")
    tab.row("a2").click()
    tab.row("b").click(modifiers=["Shift"])
    name, archive = tab.download(lambda: tab.button("Download"))
    assert (name, unzip(archive)) == (f"{account.name}.zip", {"a2": b"first", "b": b"b"})
    tab.button("Move")
    tab.confirm("d")
    tab.confirm("Move here")
    tab.confirm("Keep both")
    tab.shows("d", "c")
    tab.row("c").drag_to(tab.row("d"))
    tab.shows("d")
    assert sorted(os.listdir(account.home / "d")) == ["a2", "b", "b (2)", "c"]

    tab.act("d", "Snapshot")
    tab.page.keyboard.type("before\n")
    tab.says("Took the snapshot")
    tab.link("d")
    for name in ("b", "c"):
        tab.act(name, "Delete")
        tab.confirm("Delete")
        expect(tab.row(name)).to_be_hidden()
    tab.link("Trash")
    tab.shows("c", "b")
    tab.act("b", "Restore")
    tab.shows("c")
    tab.act("c", "Delete forever")
    tab.confirm("Delete forever")
    tab.says("The trash is empty")
    tab.link("Snapshots")
    tab.link("before")
    tab.act("c", "Restore")
    tab.confirm("Restore")
    tab.says("Restored “c”.")
    assert (account.home / "d/b").read_bytes() == b"other" and (account.home / "d/c").read_bytes() == b"c"
    tab.link("Snapshots")
    tab.act("before", "Delete")
    tab.confirm("Delete")
    tab.says("No snapshots")


def test_sharing_and_revocation(gateway, account, open_tab, tmp_path):
    create(account, {"album/note.txt": b"hello", "private": b""})
    (tmp_path / "gift").write_bytes(b"gift")
    tab = open_tab().login(account)
    tab.act("album", "Share")
    tab.page.get_by_label("Password (optional)").fill("12345678")
    tab.page.get_by_label("Let visitors add files").check()
    tab.confirm("Create link")
    visitor = open_tab(tab.dialog.get_by_role("textbox", name="Link").input_value())
    visitor.allowed = ["404"]
    visitor.page.get_by_label("Password").fill("12345678")
    visitor.button("Open")
    visitor.upload(tmp_path / "gift")
    visitor.shows("gift", "note.txt")
    name, archive = visitor.download(lambda: visitor.button("Download all"))
    assert (name, unzip(archive)) == ("album.zip", {"gift": b"gift", "note.txt": b"hello"})
    tab.confirm("Close")
    tab.link("Shared links")
    tab.context.grant_permissions(["clipboard-read", "clipboard-write"])
    tab.act("album", "Copy link")
    tab.confirm("Copy")
    tab.says("Copied the link.")
    assert visitor.page.url.startswith(tab.page.evaluate("navigator.clipboard.readText()") or "nothing")
    tab.confirm("Close")
    tab.act("album", "Revoke")
    tab.confirm("Revoke")
    tab.says("No shared links")
    visitor.page.reload()
    visitor.says("This link does not work")

    visitor.page.goto(Web.login(gateway, account).share("album/note.txt")[0]["url"])
    expect(visitor.page.locator("pre")).to_have_text("hello")
    assert visitor.download(lambda: visitor.button("Download")) == ("note.txt", b"hello")


def test_grid_of_pictures(gateway, account, open_tab):
    create(account, {f"album/{number}.png": png(800, 400) for number in range(1, 9)} | {"album/0.jpg": b"corrupt"})
    tab = open_tab().login(account)
    expect(tab.row("album")).to_contain_text("KiB")
    tab.link("album")
    expect(tab.page.locator(".tiles img")).to_have_count(8)
    expect(tab.row("1.png").locator("img")).to_have_js_property("naturalWidth", 384)
    expect(tab.row("0.jpg").locator(".icon-image")).to_be_visible()
    tab.keys("ArrowRight", "ArrowDown")
    assert tab.page.locator(".cursor").bounding_box()["x"] == tab.row("1.png").bounding_box()["x"] > tab.row("0.jpg").bounding_box()["x"]
    tab.keys("Enter")
    expect(tab.dialog.locator("img")).to_have_js_property("naturalWidth", 800)
    tab.keys("Escape")
    expect(tab.page.get_by_role("grid")).to_be_focused()
    tab.tab_to("Show as list", "Shift+Tab")
    tab.keys("Enter")
    tab.page.reload()
    expect(tab.page.locator("#grid:not(.tiles) img")).to_have_count(8)
    visitor = open_tab(Web.login(gateway, account).share("album")[0]["url"], **PHONE)
    expect(visitor.row("1.png").locator("img")).to_be_in_viewport(ratio=1)


def test_copy_undo_and_stop(cluster, account, open_tab):
    create(account, {"d/a": b"a", "d/secret": b"", "off/a": b"", "many": None})
    (account.home / "d/secret").chmod(0)
    cluster.dfs("trash", "set", account.home / "off", "--keep", "off")
    tab = open_tab().login(account)
    tab.act("d", "Copy")
    tab.confirm("Copy here")
    tab.says("Cannot copy /d/secret: permission denied.")
    tab.confirm("Close")
    tab.shows("d", "d (copy)", "many", "off")
    for undo in (lambda: tab.button("Undo"), lambda: tab.keys("Control+z")):
        tab.act("d", "Delete")
        tab.confirm("Delete")
        tab.shows("d (copy)", "many", "off")
        undo()
        tab.shows("d", "d (copy)", "many", "off")
    assert sorted(os.listdir(account.home / "d")) == ["a", "secret"]
    tab.link("off")
    tab.act("a", "Delete")
    tab.confirm("Delete")
    tab.says("This cannot be undone here")
    expect(tab.page.get_by_role("button", name="Undo")).to_have_count(0)

    for number in range(3000):
        (account.home / f"many/{number}").write_bytes(b"")
    tab.link("Files")
    tab.act("many", "Copy")
    tab.confirm("Copy here")
    expect(tab.dialog).to_contain_text(re.compile(r"Copying “many”.* of 3,001 items"))
    tab.confirm("Stop")
    tab.says("Stopped. The files that were already copied stay.")
    assert len(os.listdir(account.home / "many (copy)")) < 3000


def test_keyboard_alone(account, open_tab, tmp_path):
    create(account, {"one.txt": b"1", "two.txt": b"2"})
    (tmp_path / "three").write_bytes(b"3")
    tab = open_tab()
    # Playwright starts to intercept choosers some time after their first listener is added.
    tab.page.on("filechooser", lambda _: None)
    grid = tab.page.get_by_role("grid")
    expect(tab.page.get_by_label("Name")).to_be_focused()
    tab.keys(*account.name, "Tab", *account.password, "Enter")
    expect(grid).to_be_focused()
    tab.tab_to("New folder", "Shift+Tab")
    tab.page.keyboard.type("\nbox\n")
    tab.shows("box", "one.txt", "two.txt")
    tab.tab_to("Files")
    tab.keys("t", "F2")
    tab.page.keyboard.type("zwei\n")
    tab.shows("box", "one.txt", "zwei.txt")
    expect(grid).to_be_focused()
    tab.keys("Enter")
    expect(tab.dialog.locator("pre")).to_have_text("2")
    tab.keys("Escape")
    expect(grid).to_be_focused()
    tab.keys("Shift+ArrowUp", "ContextMenu", "ArrowDown", "Enter")
    expect(tab.dialog.get_by_role("button", name="box")).to_be_focused()
    tab.keys("Enter")
    tab.says("No folders here.")
    tab.tab_to("Move here")
    tab.keys("Enter")
    tab.shows("box")
    tab.keys("Enter")
    tab.shows("one.txt", "zwei.txt")
    tab.keys("Control+a", "Delete")
    expect(tab.dialog.get_by_role("button", name="Delete")).to_be_focused()
    tab.keys("Enter")
    tab.says("This folder is empty")
    tab.tab_to("Upload")
    with tab.page.expect_file_chooser() as chooser:
        tab.keys("Enter", "Enter")
    chooser.value.set_files(tmp_path / "three")
    tab.shows("three")
    tab.keys("Backspace")
    tab.shows("box")
    tab.tab_to("Trash", "Shift+Tab")
    tab.keys("Enter")
    tab.shows("zwei.txt", "one.txt")
    tab.keys("Space")
    tab.tab_to("Restore", "Shift+Tab")
    tab.keys("Enter")
    tab.shows("one.txt")
    tab.page.keyboard.type("/zwei\n")
    tab.shows("zwei.txt")


def test_phone(account, open_tab):
    def fits():
        beyond = """[...document.querySelectorAll('button, a, input, dialog')]
            .filter(it => it.getBoundingClientRect().right > 360).map(it => it.outerHTML)"""
        assert tab.page.evaluate(beyond) == [] and tab.page.evaluate("document.documentElement.scrollWidth") == 360

    folder, name = "A folder with a name that is much too long for a phone", "w" * 200 + ".png"
    create(account, {f"{folder}/{name}": png(2000, 100)})
    tab = open_tab(color_scheme="dark", **PHONE).login(account)
    tab.row(folder).tap()
    tab.row(name).tap()
    expect(tab.dialog.locator("img")).to_have_js_property("naturalWidth", 2000)
    assert tab.dialog.locator("img").bounding_box()["width"] <= 360
    fits()
    tab.page.get_by_role("button", name="Close preview").tap()
    tab.row(name).get_by_role("checkbox").tap()
    tab.says("1 selected")
    fits()
    tab.row(name).get_by_role("button").tap()
    tab.page.get_by_role("menuitem", name="Delete").tap()
    expect(tab.dialog).to_contain_text("from the trash for 24 hours")
    fits()
    tab.confirm("Delete")
    tab.says("This folder is empty")
    tab.page.get_by_role("link", name="Trash").tap()
    tab.shows(name)
    fits()


def test_list_of_100_000_entries(account, open_tab):
    """The listing is synthetic, because creating that many files takes minutes."""
    create(account, {f"long name {number} {'x' * 200}": b"" for number in range(30)})
    entries = [{"name": f"f{number * 7 % 100_000}", "kind": "file", "size": 1, "modified": 1} for number in range(100_000)]
    listing = {"entries": entries, "writable": True, "snapshot": False, "truncated": False}
    tab = open_tab().login(account)
    # A selection that is too long for a URL.
    tab.keys("Control+a", "Space")
    assert len(unzip(tab.download(lambda: tab.button("Download"))[1])) == 29

    create(account, {"huge": None})
    tab.page.route(re.compile("list.path=%2Fhuge"), lambda route: route.fulfill(json=listing))
    tab.page.evaluate("location.hash = '#/files/huge'")
    tab.says("100,000 items")
    tab.keys("End")
    expect(tab.row("f99999")).to_be_in_viewport()
    assert tab.page.get_by_role("row").count() < 50
    tab.link("Trash")
    tab.says("The trash is empty")
    tab.page.go_back()
    expect(tab.row("f99999")).to_be_in_viewport()
    tab.keys("Control+a")
    tab.says("100,000 selected")
