"""Share links, through the API and through `dfs share`."""

import hashlib
import itertools
import json
import os
import time

import pytest
import requests
from harness import Cluster, until
from web_client import Web, create


@pytest.fixture
def web(gateway, account):
    create(account, {"top/shared/a.txt": b"a", "top/shared/sub/b": b"b", "top/secret": b"secret"})
    return Web.login(gateway, account)


def is_gone(visitor):
    response = visitor.send("GET", "session", None)
    return response.status_code == 404 and response.json()["code"] == "link-gone"


def test_link_follows_its_target_until_it_is_revoked(cluster, gateway, second_gateway, account, web):
    link, visitor = web.share("top/shared")
    visitor, token = visitor.through(second_gateway), link["url"].split("/")[-1]
    assert len(token) == 32
    assert [it["url"] for it in web.get("links")["links"]] == [link["url"]]
    (account.home / "top/shared").rename(account.home / "moved")
    create(account, {"top/shared/impostor": b""})
    assert visitor.names() == ["a.txt", "sub"] and visitor.get("session")["link"]["name"] == "moved"
    assert [it["path"] for it in web.get("links")["links"]] == ["/moved"]

    (account.home / "moved").rename(cluster.mount / f"outside-{account.name}")
    assert is_gone(visitor) and web.get("links")["links"][0]["path"] is None
    (cluster.mount / f"outside-{account.name}").rename(account.home / "moved")
    web.post("delete", path="moved")
    assert is_gone(visitor)
    web.post("trash/restore", path="/moved", id=web.get("trash")["entries"][0]["id"])
    assert visitor.read("sub/b") == b"b"

    Web.login(gateway, cluster.account()).delete("links", 404, id=link["id"])
    web.delete("links", id=link["id"])
    assert is_gone(visitor) and web.get("links") == {"links": []}
    visitor.file("sub/b", 404)


def test_visitor_is_confined(account, web):
    shared = account.home / "top/shared"
    web.post("snapshots", folder="top/shared", name="old")
    links = {"up": "../secret", "absolute": "/top/secret", "past": ".snapshots/old", "past-file": ".snapshots/old/a.txt"}
    for name, target in {**links, "inside": "sub/b", "snapshots": ".snapshots"}.items():
        (shared / name).symlink_to(target)
    _, visitor = web.share("top/shared")
    for path in [*links, "past/a.txt", ".snapshots/old/a.txt", "snapshots/old/a.txt", "top/secret"]:
        visitor.file(path, 404)
        visitor.get("stat", 404, path=path)
    for path in ("past", "snapshots", ".snapshots", ".snapshots/old"):
        for route in ("list", "zip", "search"):
            visitor.get(route, 404, path=path, q="a")
    visitor.file("../secret", 400)
    assert {it["name"] for it in visitor.get("list", path="/")["entries"] if it["kind"] != "other"} == {"a.txt", "sub", "inside"}
    assert visitor.search("a.txt") == ["/a.txt"] and visitor.search("secret") == []
    assert sorted(visitor.zip("/")) == ["NOT-INCLUDED.txt", "a.txt", "inside", "sub/", "sub/b"]
    # The owner's cookie must not widen a link, and a link has no other routes.
    visitor.http.cookies.update(web.http.cookies)
    visitor.put("new", b"", 403)
    visitor.post("folder", 403, path="new")
    visitor.post("upload", 403, path="new", size=1)
    for route in ("move", "copy", "delete", "delete/undo", "trash", "versions", "snapshots", "links", "space", "uploads", "password"):
        visitor.get(route, 404, path="/")
        visitor.post(route, 404, path="a.txt")


def test_link_to_a_file_gives_only_that_file(account, web):
    create(account, {"top/file": b"shared"})
    _, visitor = web.share("top/file")
    assert visitor.read("file") == b"shared"
    for path in ("secret", "shared/a.txt", "/"):
        for route in ("file", "stat", "list", "zip", "search"):
            visitor.get(route, 404, path=path, q="secret")
    visitor.get("zip", 404, path="/", names="secret")
    (account.home / "top/file").unlink()
    (account.home / "top/file").symlink_to("secret")
    assert is_gone(visitor)


@pytest.mark.parametrize("keep", ["1h", "off"])
def test_link_follows_a_replaced_file(cluster, gateway, second_gateway, account, web, keep):
    cluster.dfs("trash", "set", account.home, "--keep", keep)
    visitor, file = web.share("top/shared/a.txt")[1].through(second_gateway), account.home / "top/shared/a.txt"
    web.put("top/shared/a.txt", b"upload", conflict="replace")
    assert visitor.read("a.txt") == b"upload"
    for body in (b"unseen", b"s3"):
        gateway.s3(account).put_object(Bucket="top", Key="shared/a.txt", Body=body)
    assert visitor.read("a.txt") == b"s3"
    create(account, {"top/new": b"rename"})
    (account.home / "top/new").replace(file)
    assert visitor.read("a.txt") == b"rename"
    mate = Web.login(gateway, cluster.account(uid=0, root=f"/home/{account.name}/top"))
    mate.put("shared/a.txt", b"mate", conflict="replace")
    (account.home / "top").rename(account.home / "moved")
    assert visitor.read("a.txt") == b"mate"

    web.put("moved/shared/a.txt", b"last", conflict="replace")
    web.post("move", **{"from": "moved/shared/a.txt", "to": "b.txt"})
    web.put("moved/shared/a.txt", b"unrelated")
    web.put("b.txt", b"moved", conflict="replace")
    assert visitor.read("b.txt") == b"moved" and web.get("links")["links"][0]["path"] == "/b.txt"
    undo = web.post("delete", path="b.txt")["undo"]
    if undo:
        web.post("delete/undo", **undo)
        web.put("b.txt", b"restored", conflict="replace")
        assert visitor.read("b.txt") == b"restored"
        web.post("delete", path="b.txt")
    web.put("b.txt", b"unrelated")
    assert is_gone(visitor)


@pytest.mark.parametrize("keep", ["1h", "off"])
def test_link_does_not_pass_to_a_later_file_of_its_name(cluster, gateway, account, web, keep):
    cluster.dfs("trash", "set", account.home, "--keep", keep)
    ended, moved = ["deleted", "chain", "mate", "folder/file"], ["renamed", "replaced", "swapped", "linked"]
    create(account, dict.fromkeys([*ended, *moved, "folder/other"], b"shared"))
    os.link(account.home / "linked", account.home / "second-name")
    visitors = {name: web.share(name)[1] for name in ended + moved}

    mate = Web.login(gateway, cluster.account(uid=account.uid, root=f"/home/{account.name}"))
    mate.post("move", **{"from": "mate", "to": "other"})
    mate.post("delete", path="other")
    web.post("delete", path="folder")
    if keep != "off":
        (folder,) = [it["id"] for it in web.get("trash")["entries"] if it["path"] == "/folder"]
        (entry,) = [it for it in web.get("trash", within=folder)["entries"] if it["path"] == "/folder/other"]
        web.post("trash/restore", path=entry["path"], id=entry["id"])
        cluster.dfs("trash", "purge", "--yes", account.home)
    for name in ("chain", "replaced"):
        web.put(name, b"second", conflict="replace")
    for name in ("deleted", "chain"):
        (account.home / name).unlink()
    for name in ("renamed", "replaced"):
        (account.home / name).rename(account.home / f"top/{name}")
    (account.home / "swapped").rename(account.home / "top/swapped")
    (account.home / "top/secret").rename(account.home / "swapped")
    for name in [*ended, "renamed", "replaced", "second-name"]:
        web.put(name, b"unrelated", conflict="replace")

    assert [name for name in ended if not is_gone(visitors[name])] == []
    assert [visitors[name].read(name) for name in moved] == [b"shared", b"second", b"shared", b"shared"]


@pytest.mark.parametrize("revoked", ["link", "account", "key"])
def test_revocation_ends_running_downloads(cluster, gateway, second_gateway, account, web, revoked):
    (account.home / "top/shared/big").touch()
    os.truncate(account.home / "top/shared/big", 1 << 30)
    link, visitor = web.share("top/shared")
    api = visitor.through(second_gateway).url + "/api"
    by_link = [(f"{api}/file?path=big", None), (f"{api}/zip?path=/", None)]
    by_key = [
        (gateway.s3(account).generate_presigned_url("get_object", {"Bucket": "top", "Key": "shared/big"}), None),
        (f"{gateway.webhdfs_url}/webhdfs/v1/top/shared/big?op=OPEN&delegation={account.key}:{account.secret}", None),
    ]
    urls = [*by_link, *by_key, (f"{web.url}/api/zip?path=/top", web.http.cookies)]
    responses = [requests.get(url, cookies=cookies, stream=True, timeout=60) for url, cookies in urls]
    assert [it.status_code for it in responses] == [200] * 5
    command, expected = {
        "link": (["share", "revoke", link["id"]], [True, True, False, False, False]),
        "key": (["key", "revoke", account.key], [False, False, True, True, False]),
        "account": (["user", "remove", account.name], [True] * 5),
    }[revoked]
    cluster.dfs(*command)
    time.sleep(1)

    def has_ended(response):
        """Reads more than the sockets can hold."""
        with response:
            try:
                sizes = itertools.accumulate(len(piece) for piece in response.iter_content(1 << 20))
                assert any(size > 32 << 20 for size in sizes)
            except (requests.ConnectionError, requests.exceptions.ChunkedEncodingError):
                return True
        return False

    assert [has_ended(it) for it in responses] == expected


def test_link_of_release_0_3_0(cluster, account, web):
    link, visitor = web.share("top/secret")
    (marker,) = (cluster.mount / ".dfs-gateway/links-by-account").glob(f"*/{link['id']}*")
    record = cluster.mount / ".dfs-gateway/links" / marker.name
    record.write_text(json.dumps({name: value for name, value in json.loads(record.read_text()).items() if name != "token"}))
    marker.write_text('{"version":1}')
    assert visitor.read("secret") == b"secret" and web.get("links")["links"][0]["url"] is None
    assert "only its hash" in cluster.dfs("share", "show", link["id"], check=False).stderr
    web.put("top/secret", b"new", conflict="replace")
    assert visitor.read("secret") == b"new"


def test_link_of_release_0_5_0_continues_with_its_last_file(cluster, account, web):
    link, _ = web.share("top/secret")
    (marker,) = (cluster.mount / ".dfs-gateway/links-by-account").glob(f"*/{link['id']}*")
    record, token = json.loads((cluster.mount / ".dfs-gateway/links" / marker.name).read_text()), os.urandom(16).hex()
    del record["dir"]
    digest, place = hashlib.sha256(token.encode()).hexdigest(), {"ino": (account.home / "top/shared/a.txt").stat().st_ino}
    marker.with_name(digest).write_text(json.dumps({"version": 1, "place": place}))
    (cluster.mount / ".dfs-gateway/links" / digest).write_text(json.dumps({**record, "version": 1, "token": token}))
    visitor = Web(f"{web.url}/s/{token}")
    assert visitor.read("a.txt") == b"a"
    web.put("top/shared/a.txt", b"new", conflict="replace")
    assert visitor.read("a.txt") == b"new"


def test_secrets_are_sealed_also_those_of_earlier_releases():
    with Cluster("--secure", "--servers", "1", "--replicas", "1") as cluster:
        state, account, first = cluster.mount / ".dfs-gateway", cluster.account(), cluster.gateway(*cluster.credential())
        create(account, {"bucket/file": b"data"})
        link, visitor = Web.login(first, account).share("bucket/file", password="12345678")
        secrets = [account.secret, link["url"].split("/")[-1], "$argon2"]
        (key_file,), (link_file,) = (state / "keys").iterdir(), (state / "links").iterdir()

        def is_sealed():
            return not any(secret in key_file.read_text() + link_file.read_text() for secret in secrets)

        def assert_work(gateway):
            web, guest = Web.login(gateway, account), visitor.through(gateway)
            assert gateway.s3(account).get_object(Bucket="bucket", Key="file")["Body"].read() == b"data"
            assert web.get("links")["links"][0]["url"].endswith(secrets[1])
            return guest

        assert is_sealed()
        assert_work(first).post("session", password="12345678")
        first.stop()
        # These are the records of release 0.5.0.
        password = json.loads((state / "users" / account.name).read_text())["password"]
        for file, clear in ((key_file, {"secret": secrets[0]}), (link_file, {"token": secrets[1], "password": password})):
            file.write_text(json.dumps({**json.loads(file.read_text()), "version": 1, **clear}))
        second = cluster.gateway(*cluster.credential())
        until("the old records are sealed", is_sealed)
        guest = assert_work(second)
        guest.post("session", password=account.password)
        assert guest.read("file") == b"data"


def test_link_has_only_the_present_rights_of_its_owner(cluster, account, web):
    _, visitor = web.share("top/shared", upload=True)
    (account.home / "top/shared/a.txt").chmod(0)
    visitor.file("a.txt", 403)
    (account.home / "top/shared").chmod(0o500)
    visitor.put("new", b"", 403)
    web.post("links", 403, path="top/shared", expires_in=60, upload=True)
    (account.home / "top").chmod(0)
    assert is_gone(visitor)
    (account.home / "top").chmod(0o755)
    assert visitor.read("sub/b") == b"b"
    cluster.dfs("user", "remove", account.name)
    cluster.dfs("user", "add", account.name, "--uid", account.uid, "--root", f"/home/{account.name}")
    until("the link ends", lambda: is_gone(visitor))


def test_visitors_add_files_but_replace_none(account, web):
    (_, visitor), (_, other) = web.share("top/shared", upload=True), web.share("top/shared/sub", upload=True)
    (account.home / "top/shared/out").symlink_to("../planted")
    visitor.put("new/c", b"c")
    assert (account.home / "top/shared/new/c").stat().st_uid == account.uid
    visitor.put("a.txt", b"x", 409)
    visitor.put("out", b"x", 409)
    visitor.put("a.txt", b"x", 403, conflict="replace")
    visitor.put(".snapshots/x", b"x", 404)
    upload = visitor.post("upload", path="a.txt", size=1, conflict="keep-both")
    other.put_part(upload, 0, b"y", 404)
    assert [it["id"] for it in web.get("uploads")["uploads"] if it["link"]] == [upload["id"]]
    visitor.put_part(upload, 0, b"x")
    visitor.post("upload/complete", 403, id=upload["id"], conflict="replace")
    assert visitor.post("upload/complete", id=upload["id"]) == {"path": "/a (2).txt"}
    assert visitor.read("a.txt") == b"a" and web.names("top") == ["secret", "shared"]


def test_password(second_gateway, web):
    (_, visitor), (_, other) = (web.share("top/shared", password="12345678") for _ in range(2))
    visitor, other = visitor.through(second_gateway), other.through(second_gateway)
    assert visitor.get("session") == {"link": None}
    for route in ("file", "stat", "list", "zip", "search"):
        visitor.get(route, 401, path="a.txt", q="a")
    visitor.post("session", password="12345678")
    assert visitor.read("a.txt") == b"a"
    cookie = visitor.http.cookies["dfs_link"]
    other.file("a.txt", 401, Cookie=f"dfs_link={cookie}")
    visitor.file("a.txt", 401, Cookie=f"dfs_link=9{cookie}")
    for _ in range(10):
        other.post("session", 403, password="wrong")
    other.post("session", 429, password="12345678")


def test_expiry_and_refused_terms(cluster, account, web):
    _, visitor = web.share("top/shared", expires_in=1)
    until("the link expires", lambda: is_gone(visitor))
    assert web.get("links") == {"links": []}
    web.post("snapshots", folder="top", name="s")
    longest = 3650 * 86400
    for terms in ({"expires_in": 0}, {"expires_in": longest + 1}, {"password": "short"}, {"pasword": "misspelt"}):
        web.post("links", 400, **{"path": "top", "expires_in": 60, **terms})
    web.post("links", 400, path="top/secret", expires_in=60, upload=True)
    web.post("links", 400, path="top/.snapshots/s", expires_in=60)
    link, _ = web.share("top", expires_in=longest)

    (marker,) = (cluster.mount / ".dfs-gateway/links-by-account").glob(f"*/{link['id']}*")
    record = cluster.mount / ".dfs-gateway/links" / marker.name
    copies = [(path, path.with_name(f"copy{number}")) for number in range(998) for path in (marker, record)]
    for path, copy in copies:
        os.link(path, copy)
    web.share("top")
    assert "1000 links" in web.post("links", 409, path="top", expires_in=60)["message"]
    for _, copy in copies:
        copy.unlink()


def test_commands(cluster, gateway, account, web):
    path = f"/home/{account.name}/top/shared"
    create_link = ["share", "create", path, "--url", gateway.web_url]
    url = cluster.dfs(*create_link, "--expires", "1h", "--upload", "--password-stdin", input="12345678\n").stdout.strip()
    visitor = Web(url)
    visitor.post("session", password="12345678")
    visitor.put("new", b"new")
    (link,) = json.loads(cluster.dfs("--json", "share", "list", "--user", account.name).stdout)
    assert (link["path"], link["upload"], link["password"]) == (path, True, True)
    assert link["id"] in cluster.dfs("share", "list").stdout and web.get("links")["links"][0]["id"] == link["id"]
    assert cluster.dfs("share", "show", link["id"], "--url", gateway.web_url).stdout.strip() == url
    cluster.dfs("share", "revoke", link["id"])
    assert "there is no link" in cluster.dfs("share", "show", link["id"], check=False).stderr
    assert is_gone(visitor)
    assert "there is no link" in cluster.dfs("share", "revoke", link["id"], check=False).stderr

    latest = cluster.gateway()
    url = cluster.dfs("share", "create", path).stdout.strip()
    assert url.startswith(latest.web_url) and Web(url).read("new") == b"new"
    cluster.dfs("share", "revoke", url)
    assert is_gone(Web(url))
    latest.stop()
    refused = cluster.dfs("share", "create", "/elsewhere", "--user", account.name, check=False)
    assert refused.returncode == 1 and "is not in the root of account" in refused.stderr
    cluster.account(uid=account.uid, root=f"/home/{account.name}")
    assert "--user" in cluster.dfs(*create_link, check=False).stderr
