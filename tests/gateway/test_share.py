"""Share links, through the API and through `dfs share`."""

import json
import os
import time

import pytest
from harness import until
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
    for text in (b"backup", b"another backup"):
        file.replace(file.with_name("a.txt~"))
        create(account, {"top/shared/a.txt": text})
        assert visitor.read("a.txt") == text
    file.unlink()
    create(account, {"top/shared/a.txt": b"checkout"})
    (account.home / "top").rename(account.home / "moved")
    assert visitor.read("a.txt") == b"checkout"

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


def test_link_does_not_pass_to_a_later_file_of_its_name(cluster, account, web):
    names = ["deleted", "chain", "renamed", "touched", "elsewhere", "off/visited", "off/swept"]
    create(account, dict.fromkeys(names, b"shared"))
    cluster.dfs("trash", "set", account.home / "off", "--keep", "off")
    links = {name: web.share(name)[0] for name in names}
    visitors = {name: Web(link["url"]) for name, link in links.items()}
    web.put("chain", b"second", conflict="replace")
    for name in ("deleted", "chain", "off/visited", "off/swept"):
        (account.home / name).unlink()
    for name in ("renamed", "touched", "elsewhere"):
        (account.home / name).rename(account.home / f"top/{name}")
    web.put("top/elsewhere", b"replaced", conflict="replace")
    # The name may be vacant for 3 s.
    time.sleep(3.1)
    assert is_gone(visitors["off/visited"])
    # A gateway checks all links when it starts, and then every hour.
    markers = cluster.mount / ".dfs-gateway/links-by-account"
    (marker,) = markers.glob(f"*/{links['off/swept']['id']}*")
    before = marker.read_text()
    create(account, dict.fromkeys(["deleted", "chain", "renamed", "touched"], b"unrelated"))
    web.put("chain", b"unrelated again", conflict="replace")
    # Changing the moved file later does not make the unrelated one its successor.
    time.sleep(3.1)
    (account.home / "top/touched").chmod(0o640)
    assert visitors.pop("touched").read("touched") == b"shared"
    checker = cluster.gateway()
    until("the gateway has checked the link", lambda: marker.read_text() != before)
    checker.stop()
    create(account, dict.fromkeys(["off/visited", "off/swept"], b"unrelated"))
    assert visitors.pop("renamed").read("renamed") == b"shared"
    assert visitors.pop("elsewhere").read("elsewhere") == b"replaced"
    assert [name for name, visitor in visitors.items() if not is_gone(visitor)] == []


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
    assert web.get("uploads") == {"uploads": []}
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
