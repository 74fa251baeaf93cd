"""Everyday work in Firefox. Selenium drives it, because Playwright works only with its own build."""

import os
import shutil

import pytest
from harness import until
from selenium import webdriver
from selenium.common.exceptions import (
    ElementClickInterceptedException,
    ElementNotInteractableException,
    StaleElementReferenceException,
)
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.wait import WebDriverWait
from web_browser import png
from web_client import PART, unzip

# Firefox may contact only the gateway, whose address needs no name resolution.
OFFLINE = {
    "network.dns.disabled": True,
    "network.trr.mode": 5,
    "network.proxy.type": 0,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "app.update.disabledForTesting": True,
    "app.normandy.enabled": False,
    "browser.region.network.url": "",
    "browser.safebrowsing.downloads.enabled": False,
    "browser.safebrowsing.malware.enabled": False,
    "browser.safebrowsing.phishing.enabled": False,
    "datareporting.healthreport.uploadEnabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "datareporting.usage.uploadEnabled": False,
    "dom.push.connection.enabled": False,
    "extensions.update.enabled": False,
    "media.gmp-manager.updateEnabled": False,
    "services.settings.server": "data:,#remote-settings-dummy/v1",
    "toolkit.telemetry.enabled": False,
}


@pytest.fixture
def firefox(tmp_path, monkeypatch):
    program, driver = shutil.which("firefox-esr"), shutil.which("geckodriver")
    assert program and driver, "install firefox-esr and geckodriver"
    # Without the last, Firefox ignores `services.settings.server`.
    for name in ("SE_OFFLINE", "SE_AVOID_STATS", "MOZ_CRASHREPORTER_DISABLE", "MOZ_REMOTE_SETTINGS_DEVTOOLS"):
        monkeypatch.setenv(name, "true" if name.startswith("SE_") else "1")
    options = webdriver.FirefoxOptions()
    options.binary_location = program
    options.add_argument("--headless")
    downloads = {"browser.download.folderList": 2, "browser.download.dir": str(tmp_path / "downloads"), "browser.download.alwaysOpenPanel": False}
    for name, value in (OFFLINE | downloads).items():
        options.set_preference(name, value)
    (tmp_path / "downloads").mkdir()
    with webdriver.Firefox(options, webdriver.FirefoxService(driver)) as firefox:
        firefox.set_window_size(1280, 800)
        yield firefox
        print(firefox.find_element(By.TAG_NAME, "body").text[:1000])  # pytest shows it after a failure.


def test_everyday_work(gateway, account, firefox, tmp_path):
    # Unlike Playwright, Selenium does not wait until an element is shown and uncovered.
    not_yet = [StaleElementReferenceException, ElementNotInteractableException, ElementClickInterceptedException]
    wait = WebDriverWait(firefox, 120, 0.05, not_yet).until

    def find(path):
        return wait(lambda _: firefox.find_element(By.XPATH, f"({path})[last()]"))

    def click(path):
        wait(lambda _: find(path).click() or True)

    def press(label, within=""):
        click(f"{within}//button[normalize-space()='{label}']")

    def act(name, action):
        click(f"//button[@aria-label='Actions for {name}']")
        press(action, "//*[@role='menu']")

    def shows(*names):
        wait(lambda _: [link.text for link in firefox.find_elements(By.CSS_SELECTOR, ".rows .name > div > :first-child")] == list(names))

    def downloaded(name):
        # Firefox creates an empty file first, and renames the complete one onto it.
        path = tmp_path / "downloads" / name
        return until(f"{name} is downloaded", lambda: path.exists() and path.read_bytes(), 120)

    files = {"big": os.urandom(PART + 5), "photo.png": png(40, 30), "é.txt": "Grüße".encode("utf-16")}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    firefox.get(gateway.web_url)
    find("//input[@autocomplete='username']").send_keys(account.name, Keys.TAB, account.password, Keys.ENTER)
    press("New folder")
    find("//dialog//input").send_keys("box", Keys.ENTER)
    click("//a[.='box']")
    find("//h1[.='box']")
    press("Upload")
    press("Files", "//*[@role='menu']")
    find("//input[@type='file']").send_keys("\n".join(str(tmp_path / name) for name in files))
    shows("big", "é.txt", "photo.png")
    assert {path.name: path.read_bytes() for path in (account.home / "box").iterdir()} == files
    press("Close uploads")

    click("//a[.='é.txt']")
    find("//pre[.='Grüße']")
    press("Next file")
    wait(lambda _: find("//dialog//img").get_property("naturalWidth") == 40)
    press("Close preview")
    act("big", "Download")
    assert downloaded("big") == files["big"]
    act("big", "Delete")
    press("Delete", "//dialog[@class='panel']")
    shows("é.txt", "photo.png")
    press("Undo")
    shows("big", "é.txt", "photo.png")

    click("//nav[@class='crumbs']/a")
    act("box", "Share")
    press("Create link")
    link = find("//input[@aria-label='Link']").get_property("value")
    firefox.delete_all_cookies()
    firefox.get(link)
    press("Download all")
    assert unzip(downloaded("box.zip")) == files
