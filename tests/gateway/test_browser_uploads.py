"""Uploads in Chromium beside quotas, reloads, renames, lost responses, other logins and a load balancer."""

import os
import re

import pytest
from harness import until
from playwright.sync_api import expect
from proxies import proxied
from web_client import PART, Web, create

MIB = 1 << 20
SECOND_PART = re.compile(r"&part=1")


def local(directory, sizes):
    """Creates files with random contents, and returns their paths."""
    for name, size in sizes.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(os.urandom(size))
    return [directory / name for name in sizes]


def tree(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


class Held:
    """Holds back the page's requests to an address."""

    def __init__(self, tab, address):
        self.page, self.routes, self.is_open = tab.page, [], False
        self.page.route(address, lambda route: route.continue_() if self.is_open else self.routes.append(route))

    def wait(self, count=1):
        until("the requests are sent", lambda: self.page.wait_for_timeout(20) or len(self.routes) >= count, 120)

    def release(self):
        self.is_open = True
        for route in self.routes:
            route.continue_()


def row(tab, name):
    return tab.uploads.get_by_role("listitem").filter(has=tab.page.get_by_text(name, exact=True))


def resume(tab, name, path):
    with tab.page.expect_file_chooser() as chooser:
        row(tab, name).get_by_role("button", name="Resume").click()
    chooser.value.set_files(path)


def title(tab, text):
    expect(tab.uploads.get_by_role("status")).to_have_text(text)


def test_what_fits_a_quota_is_stored(cluster, account, open_tab, tmp_path):
    cluster.dfs("quota", "set", account.home, "--bytes", 50 * MIB)
    paths = local(tmp_path, {"a": 30 * MIB, "b": 30 * MIB, "c": 30 * MIB, "d": MIB})
    tab = open_tab().login(account)
    tab.allowed = ["507"]
    tab.upload(paths)
    tab.says(re.compile(r"^\d uploads failed"))
    assert tree(account.home) == {name: (tmp_path / name).read_bytes() for name in "ad"}
    expect(row(tab, "b")).to_contain_text("Needs 30 MiB of free space")
    tab.says("31 MiB of 50 MiB used")


@pytest.mark.parametrize("how", ["row", "close", "again"])
def test_the_parts_of_a_failed_upload_are_freed_or_reused(cluster, gateway, account, open_tab, tmp_path, how):
    cluster.dfs("quota", "set", account.home, "--bytes", 12 * MIB)
    paths, web = local(tmp_path, {"a": PART + 3 * MIB}), Web.login(gateway, account)
    tab = open_tab().login(account)
    tab.allowed, held = ["507"], Held(tab, SECOND_PART)
    tab.upload(paths)
    held.wait()
    web.put("rival", bytes(2 * MIB))
    held.release()
    expect(row(tab, "a")).to_contain_text("Needs 3 MiB of free space")
    tab.says("10 MiB of 12 MiB used")
    if how == "again":
        web.post("delete", path="rival")
        tab.upload(paths)
        title(tab, "Uploaded 1 file")
        assert tree(account.home) == tree(tmp_path)
    else:
        tab.button("Discard" if how == "row" else "Close uploads")
        if how == "close":
            tab.confirm("Discard")
        tab.says(re.compile(r"^2\sMiB of 12\sMiB used"))
    assert web.get("uploads") == {"uploads": []}


def test_the_owner_sees_a_visitors_parts_until_the_link_is_revoked(cluster, gateway, account, open_tab):
    cluster.dfs("quota", "set", account.home, "--bytes", 20 * MIB)
    create(account, {"inbox": None})
    visitor = Web.login(gateway, account).share("inbox", upload=True)[1]
    visitor.put_part(visitor.post("upload", path="film", size=2 * PART), 0, bytes(PART))
    tab = open_tab().login(account)
    expect(row(tab, "film")).to_contain_text("8 MiB of 16 MiB. A visitor")
    tab.link("Shared links")
    expect(tab.row("inbox")).to_contain_text("8 MiB unfinished")
    tab.act("inbox", "Revoke")
    tab.confirm("Revoke")
    tab.says("0 B of 20 MiB used")
    expect(tab.uploads).to_be_hidden()


def test_a_folder_is_incomplete_after_a_reload_until_it_is_chosen_again(account, open_tab, tmp_path):
    local(tmp_path, {f"trip/{name}": PART + 1 for name in "abcd"})
    tab = open_tab().login(account)
    tab.allowed, held = ["409", "net::ERR_"], Held(tab, SECOND_PART)
    tab.page.on("dialog", lambda dialog: dialog.accept())
    tab.upload(tmp_path / "trip", "Folder")
    held.wait(3)
    tab.page.reload()
    held.is_open = True
    begun = tab.uploads.get_by_role("listitem").filter(has_text="8 MiB of").locator("div > span")
    expect(begun).to_have_count(3)
    for name in begun.all_inner_texts():
        resume(tab, name, tmp_path / "trip" / name)
    tab.shows("trip")
    until("three files are stored", lambda: tab.page.wait_for_timeout(20) or len(tree(account.home)) == 3, 120)
    title(tab, re.compile("^Uploaded .*; 1 incomplete upload$"))
    tab.page.reload()
    expect(row(tab, "trip")).to_contain_text("1 more file may be missing")
    (account.home / "trip").rename(account.home / "renamed")
    resume(tab, "trip", tmp_path / "trip")
    title(tab, "Uploaded 4 files")
    assert tree(account.home / "renamed") == tree(tmp_path / "trip")
    tab.page.reload()
    tab.shows("renamed")
    expect(tab.uploads).to_be_hidden()


def test_a_tab_notices_another_account_before_it_uploads(cluster, gateway, account, open_tab, tmp_path):
    other, tab = cluster.account(), open_tab().login(account)
    tab.allowed = ["401"]
    # This request shares the tab's cookies, as a second tab would.
    login = {"name": other.name, "password": other.password}
    assert tab.context.request.post(f"{gateway.web_url}/api/session", data=login, headers={"Origin": gateway.web_url}).ok
    tab.upload(local(tmp_path, {"diary": 5}))
    tab.says(f"Another tab has logged in as {other.name}.")
    tab.login(account)
    title(tab, "Uploaded 1 file")
    assert (tree(account.home), tree(other.home)) == (tree(tmp_path), {})


@pytest.mark.parametrize("next_login", ["same", "other"])
def test_a_session_ends_during_uploads(cluster, gateway, account, open_tab, tmp_path, next_login):
    other, tab = cluster.account(), open_tab().login(account)
    tab.allowed, held = ["401", "net::ERR_"], Held(tab, re.compile(r"&part=1|/api/file"))
    tab.page.on("dialog", lambda dialog: dialog.accept())
    tab.upload(local(tmp_path, {"big": 2 * PART, "a": 1, "b": 2, "c": 3}))
    held.wait(3)
    Web.login(gateway, account).post("password", current=account.password, new=account.password)
    until("the session ends", lambda: tab.context.request.get(f"{gateway.web_url}/api/session").json()["user"] is None, 120)
    late = held.routes.pop(next(at for at, route in enumerate(held.routes) if "/api/file" in route.request.url))
    refusal = late.fetch()
    held.release()
    tab.says("Your uploads continue when you are back in.")
    if next_login == "same":
        tab.login(account)
        late.fulfill(response=refusal)
        title(tab, "Uploaded 4 files")
        assert tree(account.home) == tree(tmp_path)
    else:
        tab.login(other).says("This folder is empty")
        expect(tab.uploads).to_be_hidden()
        assert tree(account.home) == tree(other.home) == {}


def test_uploads_follow_a_renamed_folder(account, open_tab, tmp_path):
    local(tmp_path, {"trip/big": PART + 1, **{f"trip/{day}/{number}": 9 for day in "xyz" for number in range(2)}})
    tab = open_tab().login(account)
    held = Held(tab, re.compile(r"&part=1|/api/file"))
    # Without this folder, the rename would depend on when the page creates it.
    create(account, {"trip": None})
    tab.upload(tmp_path / "trip", "Folder")
    held.wait(3)
    (account.home / "trip").rename(account.home / "Rome")
    held.release()
    title(tab, "Uploaded 7 files")
    assert os.listdir(account.home) == ["Rome"] and tree(account.home / "Rome") == tree(tmp_path / "trip")


@pytest.mark.parametrize(("choice", "size"), [("Keep both", 5), ("Keep both", PART + 1), ("Replace", 5)])
def test_a_lost_response_stores_the_file_once(gateway, account, open_tab, tmp_path, choice, size):
    create(account, {"a.txt": b"old", "a (2).txt": b"older"})
    [path], tab, lost = local(tmp_path, {"a.txt": size}), open_tab().login(account), {}
    tab.allowed = ["409", "404", "net::ERR_"]

    def lose_first(route):
        # Playwright cannot read a body that comes from a file.
        response = route.fetch(post_data=route.request.post_data_buffer or path.read_bytes())
        kind = route.request.url.split("?")[0]
        if response.ok and kind not in lost:
            lost[kind] = route.abort()
        else:
            route.fulfill(response=response)

    tab.page.route(re.compile("/api/(file|upload$|upload/complete)"), lose_first)
    tab.upload(path)
    tab.confirm(choice)
    title(tab, "Uploaded 1 file")
    name, versions = ("a.txt", 1) if choice == "Replace" else ("a (3).txt", 0)
    assert lost and tree(account.home) == {"a.txt": b"old", "a (2).txt": b"older", name: path.read_bytes()}
    web = Web.login(gateway, account)
    assert (len(web.get("versions", path="a.txt")["versions"]), web.get("uploads")["uploads"]) == (versions, [])


def test_a_link_and_its_uploads_through_a_proxy_and_two_gateways(cluster, account, open_tab, tmp_path):
    create(account, {"inbox": None})
    paths = local(tmp_path, {"big": 2 * PART + 1, "small": 5})
    with proxied(cluster, "nginx", 2) as proxy:
        owner = open_tab(proxy.web_url, ignore_https_errors=True).login(account)
        owner.act("inbox", "Share")
        owner.page.get_by_label("Password (optional)").fill("12345678")
        owner.page.get_by_label("Let visitors add files").check()
        owner.confirm("Create link")
        address = owner.dialog.get_by_role("textbox", name="Link").input_value()
        assert address.startswith(f"{proxy.web_url}/s/")
        owner.confirm("Close")
        visitor = open_tab(address, ignore_https_errors=True)
        visitor.allowed, held = ["404", "502"], Held(visitor, SECOND_PART)
        visitor.page.get_by_label("Password").fill("12345678")
        visitor.button("Open")
        visitor.upload(paths)
        held.wait()
        proxy.gateways[0].stop()
        held.release()
        title(visitor, "Uploaded 2 files")
        assert tree(account.home / "inbox") == tree(tmp_path)
        proxy.gateways[0].start()
        owner.link("Shared links")
        owner.act("inbox", "Revoke")
        owner.confirm("Revoke")
        owner.says("No shared links")
        for gateway in proxy.gateways:
            assert Web(address.replace(proxy.web_url, gateway.web_url)).get("session", 404)["code"] == "link-gone"
        visitor.page.reload()
        visitor.says("This link does not work")
        owner.page.close()
        visitor.page.close()
