"""Names, times and messages in the file browser's API: copies, archives, searches, and what visitors read."""

import io
import os
import unicodedata
import zipfile

import pytest
import requests
from harness import run
from web_client import Web, create, unzip

NAVIGATION = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


@pytest.fixture
def web(gateway, account):
    return Web.login(gateway, account)


def test_label_of_a_copy_precedes_only_a_real_extension(account, web):
    create(account, {"v1.2": None, "a.tar.gz": b"", "b.v2.txt": b"", ".tar.gz": b""})
    copies = [web.post("copy", **{"from": name, "to": name, "keep_both": True})["path"] for name in web.names()]
    assert copies == ["/.tar (copy).gz", "/a (copy).tar.gz", "/b.v2 (copy).txt", "/v1.2 (copy)"]
    assert web.put("a.tar.gz", b"other", conflict="keep-both")["path"] == "/a (2).tar.gz"


def test_archive_keeps_names_and_times(account, web, tmp_path):
    names, modified = ["Meeting 12:30.txt", "a\\b?"], 1_700_000_001
    create(account, {f"d/{name}": b"" for name in names})
    for name in names:
        os.utime(account.home / "d" / name, (modified, modified))
    data = web.send("GET", "zip", params={"path": "d", "utc_offset": 540}).content
    (tmp_path / "d.zip").write_bytes(data)
    run("unzip", tmp_path / "d.zip", "-d", tmp_path / "d", env={**os.environ, "TZ": "EST5"})
    assert {path.name: path.stat().st_mtime for path in (tmp_path / "d").iterdir()} == dict.fromkeys(names, modified)
    # Python, like Windows, reads only the local time.
    assert zipfile.ZipFile(io.BytesIO(data)).getinfo(names[0]).date_time == (2023, 11, 15, 7, 13, 20)

    windows = {"User-Agent": "Mozilla/5.0 (Windows NT 10.0; Win64; x64)"}
    assert set(unzip(web.send("GET", "zip", params={"path": "d"}, headers=windows).content)) == {"Meeting 12\uf03a30.txt", "a\uf05cb\uf03f"}
    create(account, {"e/C:/f": b"", "e/\\g": b"", "e/h\\..\\..\\i": b""})
    assert set(web.zip("e")) == {"C\uf03a/", "C\uf03a/f", "\uf05cg", "h\uf05c..\uf05c..\uf05ci"}


def test_search_ignores_the_normal_form(account, web):
    composed, decomposed = (unicodedata.normalize(form, "Résumé") for form in ("NFC", "NFD"))
    create(account, {f"{composed} 1": b"", f"{decomposed} 2": b"", "resume": b""})
    assert web.search(composed.lower()) == web.search(decomposed.upper()) == sorted([f"/{composed} 1", f"/{decomposed} 2"])


def test_search_ignores_case_beyond_ascii(account, web):
    create(account, {"ΟΔΟΣ.txt": b"", "Straße.txt": b""})
    assert web.search("ΟΔΟΣ") == web.search("οδος") == ["/ΟΔΟΣ.txt"]
    assert web.search("strasse") == ["/Straße.txt"]


def test_visitors_archive_has_the_current_name(account, web):
    create(account, {"old/a": b""})
    _, visitor = web.share("old")
    web.post("move", **{"from": "old", "to": "new"})
    assert visitor.send("GET", "zip", params={"path": "/"}).headers["Content-Disposition"].endswith("''new.zip")


def test_visitors_get_messages_without_paths(account, web):
    create(account, {"d/closed": b"", "d/sub": None})
    (account.home / "d/closed").chmod(0)
    _, visitor = web.share("d", upload=True)
    assert visitor.get("file", 404, path="gone") == {"code": "not-found", "message": "this item does not exist; it may have been renamed, moved or deleted"}
    assert visitor.get("file", 403, path="closed")["message"] == "the link's owner does not have the permission for this"
    assert visitor.post("folder", 409, path="sub")["message"] == "an item with this name already exists"
    for route, path in [("file", "sub"), ("list", "closed"), ("stat", ".snapshots"), ("stat", "n" * 300)]:
        assert "/" not in visitor.get(route, None, path=path)["message"]
    assert "/gone" in web.get("file", 404, path="gone")["message"]


def test_only_browsers_get_errors_as_pages(gateway, web):
    page = web.send("GET", "file", 404, params={"path": "<b>"}, headers=NAVIGATION)
    assert page.headers["Content-Type"].startswith("text/html") and "&lt;b&gt;" in page.text and "<b>" not in page.text
    assert "there is no such page" in requests.get(f"{gateway.web_url}/s/a/b", headers=NAVIGATION, timeout=60).text
    java = {"Accept": "text/html, image/gif, image/jpeg, */*; q=0.2"}
    assert web.send("GET", "file", 404, params={"path": "a"}, headers=java).json()["code"] == "not-found"


def test_share_list_shows_a_file_that_its_owner_cannot_reach(cluster, gateway):
    account = cluster.account("--groups", 4242)
    create(account, {"team/plan": b"", "team/gone": b""})
    os.chown(account.home / "team", 0, 4242)
    (account.home / "team").chmod(0o770)
    for name in ("plan", "gone"):
        Web.login(gateway, account).share(f"team/{name}")
    (account.home / "team/gone").unlink()
    cluster.dfs("user", "set", account.name, "--groups", "")
    listed = cluster.dfs("share", "list", "--user", account.name).stdout
    assert f"/home/{account.name}/team/plan\n" in listed and "gone (deleted)" in listed
