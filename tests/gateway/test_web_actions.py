"""The file browser's API: copies, folder sizes, undoing a deletion, and progress."""

import json
import os
import re

import pytest
from harness import Cluster, run, until
from web_client import Web, create

LINES = {"Accept": "application/x-ndjson"}


@pytest.fixture
def web(gateway, account):
    return Web.login(gateway, account)


def copy(web, source, to, expect=200, **options):
    return web.post("copy", expect, **{"from": source, "to": to, **options})


def tree(top):
    def describe(path):
        if path.is_symlink():
            return os.readlink(path)
        return path.stat().st_mode, path.stat().st_mtime_ns, path.is_file() and path.read_bytes()

    return {str(path.relative_to(top)): describe(path) for path in top.rglob("*")}


def watch(web, route, **body):
    """Returns the last progress and the result of a request."""
    *_, progress, result = map(json.loads, web.send("POST", route, json=body, headers=LINES).iter_lines())
    return progress["progress"], result


def test_copy_keeps_modes_times_and_symlinks(account, web):
    create(account, {"d/a": b"a", "d/empty": b"", "d/closed/b": b"b", "d/none": None, os.fsdecode(b"d/\xe9"): b"e"})
    (account.home / "d/up").symlink_to("..")
    (account.home / "d/a").chmod(0o700)
    (account.home / "d/closed").chmod(0o500)
    progress, result = watch(web, "copy", **{"from": "d", "to": "e"})
    assert result == {"status": 200, "body": {"path": "/e", "skipped": 0, "reasons": []}}
    assert progress == {"items": 8, "total_items": 8, "bytes": 3, "total_bytes": 3}
    assert tree(account.home / "e") == tree(account.home / "d")
    assert (account.home / "e/a").stat().st_uid == account.uid
    copy(web, "d/up", "link")
    assert os.readlink(account.home / "link") == ".."
    web.post("snapshots", folder="d", name="s")
    copy(web, "d/.snapshots/s", "d/old")
    assert tree(account.home / "d/old") == tree(account.home / "e")
    copy(web, "e", "d/.snapshots/s/e", 403)


def test_copy_keeps_large_holes(account, web):
    create(account, {"sparse": b""})
    with (account.home / "sparse").open("r+b") as file:
        os.pwrite(file.fileno(), b"data", (1 << 30) + 5)
        file.truncate(2 << 30)
    copy(web, "sparse", "copy")
    found = (account.home / "copy").stat()
    # The source has the chunk with the data, and a first one from its creation.
    assert found.st_size == 2 << 30 and found.st_blocks * 512 <= 128 << 20
    assert web.file("copy", 206, Range=f"bytes={(1 << 30) + 4}-{(1 << 30) + 9}").content == b"\0data\0"


def test_copy_never_overwrites_or_enters_itself(account, web):
    create(account, {"a.txt": b"a", "b.txt": b"b", "d/e/f": b"f"})
    (account.home / "alias").symlink_to("d/e")
    assert watch(web, "copy", **{"from": "a.txt", "to": "b.txt"})[1]["body"]["code"] == "exists"
    assert copy(web, "a.txt", "b.txt", keep_both=True)["path"] == "/b (2).txt" and web.read("b.txt") == b"b"
    assert copy(web, "d", "d", keep_both=True)["path"] == "/d (copy)"
    for source, to in [("d", "d/x"), ("d", "d/e/x"), ("d", "alias/x"), ("/", "x")]:
        assert "into itself" in copy(web, source, to, 400)["message"]
    copy(web, "missing", "x", 404)
    copy(web, "a.txt", "missing/x", 404)
    copy(web, "a.txt", "b.txt/x", 409)


def test_copy_reports_what_it_skips_and_obeys_quotas(cluster, account, web):
    create(account, {"d/ok": bytes(2 << 20), "d/closed/x": b"", "small": None, "few": None})
    create(account, {f"d/secret{number}": b"" for number in range(19)})
    os.mkfifo(account.home / "d/fifo")
    for path in [*account.home.glob("d/secret*"), account.home / "d/closed"]:
        path.chmod(0)
    result = copy(web, "d", "e")
    assert (result["skipped"], len(result["reasons"]), web.names("e")) == (21, 20, ["ok"])
    assert any(re.fullmatch(r"cannot copy /d/secret\d+: permission denied", text) for text in result["reasons"])
    copy(web, "d/secret0", "x", 403)
    cluster.dfs("quota", "set", account.home / "small", "--bytes", "1M")
    copy(web, "d", "small/d", 507)
    copy(web, "d/ok", "small/ok", 507)
    assert web.names("small") == []
    cluster.dfs("quota", "set", account.home / "few", "--inodes", "4")
    create(account, {f"many/{number}": b"" for number in range(5)})
    assert "the copy /few/many is incomplete" in copy(web, "many", "few/many", 507)["message"]


def test_folder_sizes(account, web):
    create(account, {"top/d/a": b"123", "top/d/e/b": b"45", "top/empty": None, "top/closed/secret": b"secret"})
    (account.home / "top/closed").chmod(0o300)
    for client, path in [(web, "top"), (web.share("top")[1], "/")]:
        sizes = {it["name"]: (it["size"], it.get("items")) for it in client.get("list", path=path)["entries"]}
        assert sizes == {"d": (5, 3), "empty": (0, 0), "closed": (0, None)}
    assert web.get("space", path="top/closed")["used"] is None
    web.put("top/d/e/c", b"6")
    assert [it["size"] for it in web.get("list", path="top/d")["entries"] if it["name"] == "e"] == [3]


def test_undo_restores_exactly_one_deletion(account, web):
    create(account, {"d/earlier": b"", "d/db": b"db", "d/db-journal": b"journal", "d/e/f": b"f"})
    (account.home / "alias").symlink_to("d")
    earlier = web.post("delete", path="alias/earlier")["undo"]
    deletion = web.post("delete", path="d")
    assert (deletion["deleted"], deletion["kept"]) == (5, 5)
    web.post("delete/undo", 404, **earlier)
    assert web.post("delete/undo", **deletion["undo"]) == {"path": "/d", "restored": 5, "skipped": 0}
    assert web.zip("d") == {"db": b"db", "db-journal": b"journal", "e/": b"", "e/f": b"f"}
    web.post("delete/undo", 404, **deletion["undo"])
    web.put("d/earlier", b"second")
    second = web.post("delete", path="d/earlier")["undo"]
    assert web.post("delete/undo", **earlier)["path"] == "/alias/earlier"
    assert web.read(web.post("delete/undo", **second)["path"]) == b"second"
    assert web.read("d/earlier") == b"" and "earlier (restored)" in web.names("d")


def test_deletion_says_what_cannot_be_undone(cluster, account, web):
    create(account, {"d/mine": b"", "d/scratch/x": b"", "off/f": b"", "stuck/locked/f": b""})
    (account.home / "d/foreign").write_bytes(b"")
    for path in ("d/scratch", "off"):
        cluster.dfs("trash", "set", account.home / path, "--keep", "off")
    assert web.post("delete", path="off/f") == {"deleted": 1, "kept": 0, "undo": None}
    deletion = web.post("delete", path="d")
    assert deletion["deleted"] == 5 and web.post("delete/undo", **deletion["undo"])["restored"] == deletion["kept"] == 3
    assert web.zip("d") == {"mine": b"", "scratch/": b""}
    (account.home / "stuck/locked").chmod(0o500)
    assert web.post("delete", 403, path="stuck")["message"] == "cannot delete /stuck/locked/f: permission denied"


def test_production_cluster_shares_chunks_stops_and_fails_over():
    def chunks(name):
        return re.findall(r"\b[0-9a-f]{16}\b", cluster.dfs("file", "show", account.home / name).stdout)

    def stop(route, **body):
        """Closes the connection at the first report of work, and returns that report."""
        with web.send("POST", route, json=body, headers=LINES, stream=True) as response:
            return next(line["progress"] for line in map(json.loads, response.iter_lines(1)) if line["progress"]["items"] > 1)

    with Cluster("--secure", "--masters", 3) as cluster:
        account, data = cluster.account(), os.urandom(1 << 20)
        web = Web.login(cluster.gateway(*cluster.credential()), account)
        create(account, {"d/big": data, "many": None})
        # One byte more than a piece of a copy.
        with (account.home / "d/big").open("r+b") as file:
            os.pwrite(file.fileno(), b"!", 64 << 20)
        # A snapshot finalizes the chunks.
        web.post("snapshots", folder="d", name="s")
        copy(web, "d", "e")
        assert chunks("e/big")[0] == chunks("d/big")[0]
        run("cmp", account.home / "d/big", account.home / "e/big")

        names = 3000
        run("touch", *range(names), cwd=account.home / "many", user=account.uid, group=account.uid)
        stop("copy", **{"from": "many", "to": "part"})
        undo = stop("delete", path="many")["undo"]
        until("the deletion has stopped", lambda: web.names("many") == web.names("many"))
        assert 0 < len(web.names("many")) < names and 0 < len(web.names("part")) < names
        cluster.dev("kill", "leader")
        progress, result = watch(web, "delete/undo", **undo)
        assert progress["items"] == progress["total_items"] == result["body"]["restored"]
        assert len(web.names("many")) == names

        _, visitor = web.share("e/big")
        web.put("e/big", b"new", conflict="replace")
        assert visitor.read("big") == b"new"
