"""The file browser's API: sessions, listings, downloads and changes."""

import json
import os
import stat
import zipfile

import pytest
import requests
from harness import until
from web_client import Web, create, unzip


@pytest.fixture
def web(gateway, account):
    return Web.login(gateway, account)


def test_session_works_on_every_gateway_until_logout(cluster, gateway, second_gateway, account):
    web = Web(gateway.web_url)
    assert web.get("session") == {"user": None}
    assert web.get("list", 401, path="/")["code"] == "login"
    wrong = web.post("session", 403, name=account.name, password="wrong")
    assert web.post("session", 403, name="../keys", password="wrong") == wrong
    response = web.send("POST", "session", json={"name": account.name, "password": account.password})
    cookie = response.headers["Set-Cookie"]
    assert "HttpOnly" in cookie and "SameSite=Strict" in cookie and "Secure" not in cookie
    account_id, token = web.http.cookies["dfs_session"].split(".")
    (record,) = (cluster.mount / ".dfs-gateway/sessions" / account_id).iterdir()
    assert token not in record.name + record.read_text()
    other = web.through(second_gateway)
    assert other.get("session") == {"user": account.name}
    web.delete("session")
    other.get("list", 401, path="/")


def test_session_ends_on_expiry_password_change_and_account_removal(cluster, gateway, second_gateway, account, web):
    sessions = cluster.mount / ".dfs-gateway/sessions" / web.http.cookies["dfs_session"].split(".")[0]
    (record,) = sessions.iterdir()
    record.write_text(json.dumps({**json.loads(record.read_text()), "expires": 1}))
    web.get("list", 401, path="/")

    web, other = Web.login(gateway, account), Web.login(second_gateway, account)
    web.post("password", 403, current="wrong", new="12345678")
    web.post("password", 400, current=account.password, new="1234567")
    web.post("password", 400, current=account.password, new="x" * 1025)
    web.post("password", current=account.password, new="12345678")
    assert web.names() == web.through(second_gateway).names() == []
    until("the other session ends", lambda: other.get("session") == {"user": None})
    other.post("session", 403, name=account.name, password=account.password)
    other.post("session", name=account.name, password="12345678")
    cluster.dfs("user", "remove", account.name)
    until("the session ends", lambda: web.get("session") == {"user": None})


def test_login_ends_the_oldest_session_beyond_the_limit(cluster, gateway, account, web):
    sessions = cluster.mount / ".dfs-gateway/sessions" / web.http.cookies["dfs_session"].split(".")[0]
    (oldest,) = sessions.iterdir()
    record = json.loads(oldest.read_text())
    for number in range(98):
        (sessions / str(number)).write_text(json.dumps(record))
    # Expiry times are in seconds, so the next login could tie with this one.
    oldest.write_text(json.dumps({**record, "expires": record["expires"] - 1}))
    Web.login(gateway, account)
    assert web.get("session") == {"user": account.name}
    Web.login(gateway, account)
    assert len(os.listdir(sessions)) == 100 and web.get("session") == {"user": None}


def test_public_url_sets_origin_cookie_and_links_and_guesses_are_limited(cluster, account):
    gateway = cluster.gateway("--public-url", "https://Files.example.com:443/")
    web = Web(gateway.web_url)
    web.http.headers["Origin"] = "https://files.example.com"
    login = {"name": account.name, "password": account.password}
    cookie = web.send("POST", "session", json=login).headers["Set-Cookie"]
    assert cookie.startswith("__Host-dfs_session=") and "; Secure" in cookie
    web.http.headers["Cookie"] = cookie.split(";")[0]
    assert web.post("links", path="/", expires_in=60)["url"].startswith("https://files.example.com/s/")
    for _ in range(10):
        web.post("session", 403, name=account.name, password="wrong")
    assert int(web.send("POST", "session", 429, json=login).headers["Retry-After"]) > 0
    gateway.stop()


def test_every_change_checks_the_origin(web):
    web.put("/a", b"a")
    posts = "session password move copy delete delete/undo trash/restore trash/purge versions snapshots snapshots/restore links folder"
    changes = [("POST", route) for route in [*posts.split(), "upload", "upload/complete"]]
    changes += [("DELETE", route) for route in ("session", "trash", "snapshots", "links", "upload")]
    for method, route in [*changes, ("PUT", "file"), ("PUT", "upload")]:
        for origin in (None, "null", "https://example.com", web.origin + "0", web.origin.replace("http:", "https:")):
            response = web.send(method, route, 403, headers={"Origin": origin}, json={"path": "/a"})
            assert response.json()["code"] == "origin"
    assert web.read("/a") == b"a"


def test_malformed_requests_get_json_errors(web):
    for path in ("/..", "a/../b", "/./a", "/a\0b", "/" + "n" * 256, "/n" * 2100):
        assert web.get("stat", 400, path=path)["code"] == "invalid"
    assert "path" in web.get("list", 400)["message"]
    assert web.send("POST", "move", 400, data="{", headers={"Content-Type": "application/json"}).json()["message"]
    assert web.post("folder", 413, path="x" * 200_000)["code"] == "too-large"
    assert web.get("nothing", 404)["code"] == "not-found"
    web.post("delete", 400, path="/")
    web.post("folder", path="n" * 255)


def test_user_content_is_never_active(gateway, web):
    for name in ("a.html", "a.HTM", "a.xhtml", "a.svg", "a.svgz", "a.xml", "a.js", "a.css", "a", 'q"\r\nX: y.html'):
        web.put(name, b"<script>alert(1)</script>")
        headers = web.file(name).headers
        assert headers["Content-Disposition"].startswith("attachment;"), name
        assert headers["Content-Type"] == ("image/svg+xml" if ".svg" in name else "application/octet-stream")
        assert headers["Content-Security-Policy"].startswith("sandbox;")
        assert headers["X-Content-Type-Options"] == "nosniff" and "X" not in headers
    web.put("é.png", b"<script>")
    headers = web.file("é.png").headers
    assert (headers["Content-Type"], headers["Content-Disposition"]) == ("image/png", "inline; filename*=UTF-8''%C3%A9.png")
    assert headers["Content-Security-Policy"].startswith("sandbox;")
    policy = requests.get(gateway.web_url, timeout=30).headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy and "frame-ancestors 'none'" in policy and "unsafe" not in policy


def test_ranges_and_validators(account, web):
    data = os.urandom((1 << 20) + 10)
    create(account, {"f": data, "empty": b""})
    for header, wanted in {"0-0": data[:1], "5-": data[5:], "-3": data[-3:], "1048575-9999999": data[1048575:]}.items():
        assert web.file("f", 206, Range=f"bytes={header}").content == wanted
    assert web.file("f", 416, Range=f"bytes={len(data)}-").headers["Content-Range"] == f"bytes */{len(data)}"
    assert web.file("f", Range="bytes=0-1,5-6").content == web.file("f", Range="bytes=9-2").content == data
    assert web.read("empty") == b""
    tag = web.file("f").headers["ETag"]
    web.file("f", 304, If_None_Match=tag)
    web.file("f", 206, Range="bytes=1-", If_Range=tag)
    for known, status in {tag: 206, f'"other", {tag}': 206, "*": 206, '"other"': 412, f"W/{tag}": 412}.items():
        web.file("f", status, Range="bytes=1-", If_Match=known)
    web.file("f", 304, If_None_Match=f'"other", W/{tag}')
    modified, past = web.file("f").headers["Last-Modified"], "Sat, 01 Jan 2000 00:00:00 GMT"
    web.file("f", 304, If_Modified_Since=modified)
    web.file("f", 412, If_Unmodified_Since=past)
    web.file("f", If_Modified_Since=past, If_Unmodified_Since=modified)
    os.utime(account.home / "empty", (0, -1))
    assert "Last-Modified" not in web.file("empty").headers
    (account.home / "f").write_bytes(b"new")
    assert web.file("f", Range="bytes=1-", If_Range=tag, If_None_Match=tag).content == b"new"


def test_odd_entries_are_listed_and_usable(account, web):
    create(account, {"dir/f": b"f", os.fsdecode(b"latin\xe9"): b"bytes"})
    os.mkfifo(account.home / "fifo")
    for name, target in {"to-dir": "/dir", "broken": "nothing", "loop": "loop"}.items():
        (account.home / name).symlink_to(target)
    kinds = {entry["name"]: entry["kind"] for entry in web.get("list", path="/")["entries"]}
    odd = "latin\U0010ffe9"
    assert kinds == {"dir": "folder", "to-dir": "folder", odd: "file", "fifo": "other", "broken": "other", "loop": "other"}
    assert web.read(odd) == b"bytes" and web.read("to-dir/f") == b"f"
    web.file("fifo", 400)
    web.post("move", **{"from": odd, "to": f"dir/{odd}"})
    web.post("delete", path="to-dir")
    assert sorted(os.listdir(os.fsencode(account.home / "dir"))) == [b"f", b"latin\xe9"]


def test_permissions_and_root_are_those_of_the_account(cluster, account, web):
    neighbour = cluster.account()
    create(neighbour, {"secret": b"secret"})
    for name, mode in {"closed": 0o700, "readonly": 0o755}.items():
        (account.home / name).mkdir(mode)
        (account.home / name / "needle").write_bytes(b"root's")
    (account.home / "up").symlink_to(f"../{neighbour.name}")
    (account.home / "absolute").symlink_to(f"/home/{neighbour.name}/secret")
    for path, status in {"closed/needle": 403, "up/secret": 404, "absolute": 404}.items():
        web.file(path, status)
    web.get("list", 403, path="closed")
    assert web.get("list", path="/")["writable"] and not web.get("list", path="readonly")["writable"]
    web.put("readonly/new", b"", 403)
    web.put("readonly/needle", b"", 403, conflict="replace")
    web.post("upload", 403, path="readonly/new", size=1)
    web.post("delete", 403, path="readonly/needle")
    web.post("move", 403, **{"from": "readonly/needle", "to": "mine"})
    assert web.search("needle") == ["/readonly/needle"] and web.search("secret") == []
    web.put("mine", b"")
    made = (account.home / "mine").stat()
    assert (made.st_uid, stat.S_IMODE(made.st_mode)) == (account.uid, 0o644)


def test_state_is_hidden_from_a_root_account(cluster, gateway):
    web = Web.login(gateway, cluster.account(uid=0, root="/"))
    assert ".dfs-gateway" not in web.names()
    web.get("list", 403, path="/.dfs-gateway")
    web.post("links", 403, path="/.dfs-gateway", expires_in=60)
    web.post("snapshots", folder="/", name="web")
    try:
        web.get("list", 403, path="/.snapshots/web/.dfs-gateway")
        for path in ("/", "/.dfs-gateway", "/.dfs-gateway/users"):
            web.post("snapshots/restore", 403, folder="/", name="web", path=path)
    finally:
        web.delete("snapshots", folder="/", name="web")


def test_move_never_overwrites(account, web):
    create(account, {"a.txt": b"a", "d/a.txt": b"other"})
    paths = {"from": "a.txt", "to": "d/a.txt"}
    assert web.post("move", 409, **paths)["code"] == "exists"
    assert web.post("move", keep_both=True, **paths) == {"path": "/d/a (2).txt"}
    web.post("move", 400, **{"from": "d", "to": "d/e"})
    web.post("folder", 409, path="d")
    assert (account.home / "d/a.txt").read_bytes() == b"other" and (account.home / "d/a (2).txt").read_bytes() == b"a"


def test_long_listing_and_the_limit_of_a_search(account, web):
    names = [f"Hit {number} {'few' if number < 500 else 'x'} {'more' if number <= 500 else 'x'}" for number in range(1024)]
    for name in names:
        (account.home / name).mkdir()
    assert web.names() == sorted(names)
    for q, truncated in {"FEW hit": False, "more": True}.items():
        found = web.get("search", path="/", q=q)
        assert (len(found["entries"]), found["truncated"]) == (500, truncated)
    web.get("search", 400, path="/", q=" ")


def test_archive_has_the_tree_and_names_what_it_omits(account, web):
    big = os.urandom(3 << 20)
    create(account, {"d/big": big, "d/é/x": b"x", "d/empty": None, "d/..\\w": b"w", "other": b"o"})
    (account.home / "d/loop").symlink_to(".")
    (account.home / "d/link").symlink_to("é/x")
    (account.home / "d/closed").mkdir(0o700)
    os.mkfifo(account.home / "d/fifo")
    os.utime(account.home / "d/é/x", (0, 0))
    files = unzip(web.send("GET", "zip", params={"path": "d"}).content)
    assert sorted(line.split(b":")[0] for line in files.pop("NOT-INCLUDED.txt").splitlines()) == [b"closed", b"fifo", b"loop"]
    assert files == {"big": big, "é/": b"", "é/x": b"x", "empty/": b"", "closed/": b"", "link": b"x", "..\uf05cw": b"w"}
    assert web.zip("/", "other", "d/é", "d/é/x") == {"other": b"o", "d/é/": b"", "d/é/x": b"x"}
    web.get("zip", 400, path="d", names="../other")
    web.get("zip", 404, path="d", names="missing")
    web.get("zip", 409, path="other")


def test_archive_is_aborted_if_a_file_changes(account, web):
    create(account, {"sparse": b""})
    os.truncate(account.home / "sparse", 1 << 30)
    pieces = web.send("GET", "zip", params={"path": "/"}, stream=True).iter_content(1 << 20)
    next(pieces)
    os.truncate(account.home / "sparse", 1)
    with pytest.raises(requests.exceptions.ChunkedEncodingError):
        sum(map(len, pieces))


def test_archive_opens_small_files_before_their_turn(cluster, account, web):
    small = {f"small{number}": os.urandom((128 << 10) - 1 + number % 3) for number in range(20)}
    create(account, {"large": b"", **small})
    os.truncate(account.home / "large", 64 << 20)
    # No directory lease covers a file with two links, so each open is a request.
    for name in small:
        os.link(account.home / name, account.home / f"{name}.link")
    assert web.send("GET", "zip", params={"path": "/", "names": "small0"}).ok
    before = cluster.count("open")
    response = web.send("GET", "zip", params={"path": "/", "names": "\0".join(["large", *small])}, stream=True)
    until("the files behind the unread one are opened", lambda: cluster.count("open") >= before + len(small))
    assert unzip(response.content) == {"large": bytes(64 << 20), **small}


def test_archive_beyond_4_gib_is_zip64(account, web, tmp_path):
    create(account, {"a": b"", "b": b"after"})
    os.truncate(account.home / "a", (1 << 32) + 1)
    with (tmp_path / "sparse.zip").open("wb") as out:
        for piece in web.send("GET", "zip", params={"path": "/", "names": "a\0b"}, stream=True).iter_content(4 << 20):
            if piece == bytes(len(piece)):
                out.seek(len(piece), os.SEEK_CUR)
            else:
                out.write(piece)
        out.truncate()
    with zipfile.ZipFile(tmp_path / "sparse.zip") as archive:
        assert archive.getinfo("a").file_size == (1 << 32) + 1 and archive.read("b") == b"after"
