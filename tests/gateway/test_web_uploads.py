"""The file browser's API: uploads in one request and in parts."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import until
from web_client import PART, Web, create


@pytest.fixture
def web(gateway, account):
    return Web.login(gateway, account)


def test_conflicts(account, web):
    assert web.put("new/deep/a.txt", b"1", modified=1_500_000_000_123) == {"path": "/new/deep/a.txt"}
    path = account.home / "new/deep/a.txt"
    assert path.stat().st_mtime_ns == 1_500_000_000_123_000_000
    assert web.put("new/deep/a.txt", b"2", 409)["code"] == "exists"
    assert web.put("new/deep/a.txt", b"3", conflict="keep-both") == {"path": "/new/deep/a (2).txt"}
    assert path.read_bytes() == b"1"
    web.put("new/deep/a.txt", b"4", conflict="replace")
    assert path.read_bytes() == b"4"
    web.put("new/deep", b"", 409, conflict="replace")
    web.put("new/deep/a.txt/b", b"", 409)
    web.put("far", b"", modified=2**64 - 1)
    assert web.names() == ["far", "new"]


def test_concurrent_uploads_of_one_name_lose_nothing(gateway, second_gateway, account, web):
    def upload(number, conflict):
        client = web.through([gateway, second_gateway][number % 2])
        params = {"path": f"{conflict}/f", "conflict": conflict}
        return client.send("PUT", "file", None, params=params, data=b"%d" % number).status_code

    with ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(upload, range(6), ["fail"] * 6)) == [200] + [409] * 5
        assert list(pool.map(upload, range(6), ["keep-both"] * 6)) == [200] * 6
    assert sorted(int(path.read_bytes()) for path in (account.home / "keep-both").iterdir()) == list(range(6))


def test_interrupted_upload_leaves_the_old_file(gateway, account, web):
    create(account, {"f": b"old"})
    host, port = gateway.addresses["http"].split(":")
    with socket.create_connection((host, int(port)), timeout=30) as connection:
        head = f"PUT /api/file?path=f&conflict=replace HTTP/1.1\r\nHost: {host}:{port}\r\nOrigin: {web.origin}\r\n"
        cookie = web.http.cookies["dfs_session"]
        connection.sendall(f"{head}Cookie: dfs_session={cookie}\r\nContent-Length: 10\r\n\r\nhalf".encode())
        connection.shutdown(socket.SHUT_WR)
        assert b" 200 " not in connection.recv(100)
    assert web.names() == ["f"] and web.read("f") == b"old"


@pytest.mark.parametrize("size", [0, PART - 1, PART, PART + 1])
def test_parts_in_any_order_through_any_gateway(cluster, second_gateway, account, web, size):
    data, other = os.urandom(size), web.through(second_gateway)
    upload = web.post("upload", path="d/f", size=size)
    assert upload["part_size"] == PART
    parts = list(enumerate(data[at : at + PART] for at in range(0, size, PART)))
    other.put_part(upload, len(parts), b"", 400)
    for number, part in reversed(parts):
        web.post("upload/complete", 409, id=upload["id"])
        other.put_part(upload, number, part)
    assert web.names() == []
    assert [found["parts"] for found in web.get("uploads")["uploads"]] == [list(range(len(parts)))]
    assert web.post("upload/complete", id=upload["id"]) == {"path": "/d/f"}
    assert (account.home / "d/f").read_bytes() == data
    assert web.get("uploads") == {"uploads": []}
    web.post("upload/complete", 404, id=upload["id"])


def test_parts_are_private_exact_and_kept_after_a_conflict(cluster, gateway, account, web):
    upload = web.post("upload", path="f", size=3)
    stranger = Web.login(gateway, cluster.account())
    stranger.put_part(upload, 0, b"abc", 404)
    stranger.delete("upload", 404, id=upload["id"])
    web.put_part(upload, 0, b"ab", 400)
    web.put_part(upload, 0, b"abcd", 413)
    assert web.get("upload", id=upload["id"])["parts"] == []
    web.put_part(upload, 0, b"abc")
    create(account, {"f": b"meanwhile"})
    assert web.post("upload/complete", 409, id=upload["id"])["code"] == "exists"
    web.post("upload/complete", id=upload["id"], conflict="keep-both")
    assert (web.read("f"), web.read("f (2)")) == (b"meanwhile", b"abc")
    upload = web.post("upload", path="g", size=3)
    web.delete("upload", id=upload["id"])
    web.put_part(upload, 0, b"abc", 404)


def test_uploads_follow_their_folder(account, web):
    create(account, {"old": None})
    folder = web.get("upload/folder", path="old", size=1)["id"]
    upload = web.post("upload", path="old/parts", folder=folder, size=1)

    def body():
        # More than the socket's buffers hold, so the gateway has begun the file.
        yield bytes(4 * PART)
        web.post("move", **{"from": "old", "to": "new"})
        web.post("folder", path="old")
        yield b"after"

    assert web.put("old/whole", body(), folder=folder) == {"path": "/new/whole"}
    web.put_part(upload, 0, b"x")
    assert web.post("upload/complete", id=upload["id"]) == {"path": "/new/parts"}
    assert web.post("folder", path="old/sub", folder=folder)["path"] == "/new/sub"
    assert (web.names("old"), web.names("new"), web.read("new/whole")) == ([], ["parts", "sub", "whole"], bytes(4 * PART) + b"after")
    web.post("delete", path="new")
    assert "folder was deleted" in web.put("new/late", b"", 409, folder=folder)["message"]
    assert web.names() == ["old"]


def test_a_folder_id_leads_nowhere_outside_the_root(cluster, account, web):
    create(account, {"inbox/sub": None, "private": None})
    web.post("snapshots", folder="inbox", name="secret")
    visitor = web.share("inbox", upload=True)[1]
    others = [account.home / "private", account.home / "inbox/.snapshots/secret/sub", cluster.mount / ".dfs-gateway"]
    replies = [visitor.put("f", b"", 409, folder=folder) for folder in (0, 2**64 - 1, *(path.stat().st_ino for path in others))]
    assert len({reply["message"] for reply in replies}) == 1
    web.put("f", b"", 409, folder=cluster.account().home.stat().st_ino)
    web.share("inbox")[1].get("upload/folder", 403, path="/", size=1)
    assert not list(account.home.rglob("f"))


def test_a_folder_id_reveals_no_name_that_the_user_cannot_list(account, web):
    secret = account.home / "closed/secret"
    secret.mkdir(parents=True)
    (secret / "file").touch()
    secret.parent.chmod(0o711)
    for path in secret, secret / "file":
        assert "secret" not in str(web.get("upload/path", 409, path="/x", folder=path.stat().st_ino))
    secret.parent.chmod(0o755)
    assert web.get("upload/path", path="/x", folder=secret.stat().st_ino) == {"path": "/closed/secret/x"}


def test_quota(cluster, account, web):
    cluster.dfs("quota", "set", account.home, "--bytes", "2M")
    web.put("f", bytes(1 << 20))
    until("the usage is counted", lambda: web.get("space", path="/")["used"] == 1 << 20)
    quota = {"kind": "folder", "used": 1 << 20, "limit": 2 << 20}
    assert web.get("space", path="/") == {"used": 1 << 20, "available": 1 << 20, "trash_keep": 86400, "quota": quota}
    assert web.post("upload", 507, path="g", size=(1 << 20) + 1)["code"] == "no-space"
    assert web.put("f", bytes(PART), 507, conflict="replace")["code"] == "no-space"
    assert web.names() == ["f"] and web.read("f") == bytes(1 << 20)


def test_size_limit_and_expiry(cluster, account):
    gateway = cluster.gateway("--max-file-size", "1000", "--upload-expiry", "2s", "--state-dir", "/.web-limits")
    add = ["user", "--state-dir", "/.web-limits", "add", account.name, "--uid", account.uid]
    cluster.dfs(*add, "--root", f"/home/{account.name}", "--password-stdin", input=account.password)
    web = Web.login(gateway, account)
    web.put("at", bytes(1000))
    web.put("above", bytes(1001), 413)
    web.put("chunked", iter([bytes(1000), b"x"]), 413)
    web.post("upload", 413, path="above", size=1001)
    web.post("upload", path="parts", size=1000)
    assert web.names() == ["at"]
    web.share("at", expires_in=1)
    state = cluster.mount / ".web-limits"
    until("the upload and the link are deleted", lambda: not web.get("uploads")["uploads"] and not os.listdir(state / "links"))
    web.share("at")
    cluster.dfs("user", "--state-dir", "/.web-limits", "remove", account.name)
    until("the account's records are deleted", lambda: not [*state.glob("sessions/*/*"), *state.glob("links*/*/*")])
    gateway.stop()
