"""Drives the file browser in headless Chromium."""

import contextlib
import re
import shutil
import struct
import zlib

from playwright.sync_api import expect, sync_playwright

FLAGS = ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"]
FLAGS += ["--disable-component-update", "--disable-sync"]
DESKTOP = {"viewport": {"width": 1280, "height": 720}}
PHONE = {"viewport": {"width": 360, "height": 720}, "is_mobile": True, "has_touch": True}

# Only ends a hang. Browsers run at a low priority, beside other tests.
TIMEOUT_MS = 120_000

expect.set_options(timeout=TIMEOUT_MS)


@contextlib.contextmanager
def chromium():
    program = shutil.which("chromium")
    assert program, "install chromium"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=FLAGS)
        yield browser
        browser.close()


class Tab:
    """A page in a profile of its own. It records script errors, policy violations and failed requests."""

    def __init__(self, browser, url, **options):
        self.context = browser.new_context(**{**DESKTOP, "locale": "en-GB", "timezone_id": "UTC", **options})
        self.context.set_default_timeout(TIMEOUT_MS)
        self.page = self.context.new_page()
        self.errors, self.allowed = [], []
        self.page.on("console", lambda message: message.type == "error" and self.errors.append(message.text))
        self.page.on("pageerror", lambda error: self.errors.append(str(error)))
        self.page.goto(url)
        self.dialog = self.page.get_by_role("dialog").last
        self.uploads = self.page.get_by_role("region", name="Uploads")

    def close(self):
        if not self.page.is_closed():
            print(self.page.locator("body").inner_text()[:1000])  # pytest shows it after a failure.
        self.context.close()
        unexpected = [text for text in self.errors if not any(allowed in text for allowed in self.allowed)]
        assert not unexpected, unexpected

    def login(self, account):
        # After a session ends, the previous page stays for a moment, and one of its labels can match too.
        expect(self.page.get_by_role("heading", name="Log in to dfs")).to_be_visible()
        self.page.get_by_label("Name").fill(account.name)
        self.page.get_by_label("Password").fill(account.password)
        self.page.keyboard.press("Enter")
        expect(self.page.get_by_role("navigation", name="Folder path")).to_be_visible()
        return self

    def row(self, name):
        return self.page.get_by_role("row", name=re.compile(f"^{re.escape(name)}, "))

    def shows(self, *names):
        expect(self.page.locator(".rows .name > div > :first-child")).to_have_text(list(names))

    def says(self, text):
        expect(self.page.get_by_text(text).last).to_be_visible()

    def link(self, name):
        self.page.get_by_role("link", name=name, exact=True).first.click()
        # The previous page stays until the next one has loaded, and can have a row of the same name.
        section = self.page.get_by_role("navigation", name="Sections").get_by_role("link", name=name, exact=True)
        expect(section.and_(self.page.locator(":not([aria-current])"))).to_have_count(0)

    def button(self, name):
        self.page.get_by_role("button", name=name, exact=True).last.click()

    def act(self, name, action):
        """Chooses an action from a row's menu."""
        self.row(name).get_by_role("button").click()
        self.page.get_by_role("menuitem", name=action, exact=True).click()
        # The action starts only when the menu is removed, so keys that are typed earlier miss its dialog.
        expect(self.page.locator("dialog.menu")).to_have_count(0)

    def confirm(self, label):
        self.dialog.get_by_role("button", name=label, exact=True).click()

    def upload(self, paths, kind="Files"):
        self.button("Upload")
        with self.page.expect_file_chooser() as chooser:
            self.page.get_by_role("menuitem", name=kind).click()
        chooser.value.set_files(paths)

    def drop(self, paths, locator):
        """Drops local files and directories as the desktop would."""
        box, session = locator.bounding_box(), self.context.new_cdp_session(self.page)
        data = {"items": [], "files": [str(path) for path in paths], "dragOperationsMask": 1}
        for kind in ("dragEnter", "dragOver", "drop"):
            at = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
            session.send("Input.dispatchDragEvent", {"type": kind, "data": data, **at})

    def download(self, start):
        with self.page.expect_download() as download:
            start()
        return download.value.suggested_filename, download.value.path().read_bytes()

    def keys(self, *keys):
        for key in keys:
            self.page.keyboard.press(key)

    def tab_to(self, name, key="Tab"):
        """Presses Tab until the control with this name has the focus."""
        for _ in range(40):
            if self.page.evaluate("document.activeElement.ariaLabel ?? document.activeElement.textContent") == name:
                return
            self.keys(key)
        raise AssertionError(f"the keyboard does not reach {name}")


def png(width, height):
    """Returns an image with a gradient."""

    def chunk(kind, data):
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    rows = b"".join(b"\0" + bytes([40 + 200 * y // height, 120, 220 - 100 * y // height]) * width for y in range(height))
    head = struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", head) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")
