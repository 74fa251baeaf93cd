"""The file browser's API: the trash, earlier versions and snapshots."""

import os
import shutil
import sqlite3
from contextlib import closing

import pytest
from web_client import Web, create


@pytest.fixture
def web(gateway, account):
    return Web.login(gateway, account)


def trash(web, **params):
    """Returns the request that names each row, by its path."""
    return {row["path"]: {"id": row["id"], "path": row["path"]} for row in web.get("trash", **params)["entries"]}


def test_restore_a_tree_or_one_file_of_it(account, web):
    create(account, {"d/e/a": b"a", "d/b": b"b"})
    web.post("delete", path="d")
    (row,) = trash(web).values()
    assert web.post("trash/restore", **row) == {"path": "/d", "skipped": 0, "left_out": 0, "of_others": 0}
    assert web.zip("d") == {"b": b"b", "e/": b"", "e/a": b"a"}
    web.post("trash/restore", 404, **row)

    shutil.rmtree(account.home / "d")
    inner = trash(web, within=trash(web)["/d"]["id"])
    assert sorted(inner) == ["/d/b", "/d/e"]
    web.post("trash/restore", **trash(web, within=inner["/d/e"]["id"])["/d/e/a"])
    assert web.zip("d") == {"e/": b"", "e/a": b"a"} and list(trash(web)) == ["/d/b"]


def test_restore_leaves_out_a_databases_journal(account, web):
    create(account, {"d/db": b""})
    with closing(sqlite3.connect(account.home / "d/db")) as db, db:
        db.execute("create table t(x)")
        db.execute("insert into t values (1)")
    shutil.rmtree(account.home / "d")
    assert web.post("trash/restore", **trash(web)["/d"]) == {"path": "/d", "skipped": 0, "left_out": 1, "of_others": 0}
    assert list(web.zip("d")) == ["db"]


def test_restore_never_overwrites(account, web):
    for name in ("a.txt", "d/f"):
        web.put(name, b"old")
        web.post("delete", path=name.split("/")[0])
        web.put(name, b"new")
    assert sorted(web.post("trash/restore", **row)["path"] for row in trash(web).values()) == ["/a (restored).txt", "/d (restored)"]
    assert [web.read(name) for name in ("a.txt", "d/f", "a (restored).txt", "d (restored)/f")] == [b"new", b"new", b"old", b"old"]


def test_restore_of_more_than_one_batch(account, web):
    create(account, {"d/0": b""})
    for number in range(1, 1025):
        os.link(account.home / "d/0", account.home / f"d/{number}")
    web.post("delete", path="d")
    assert web.post("trash/restore", **trash(web)["/d"])["skipped"] == 0
    assert len(web.names("d")) == 1025


def test_purge_takes_contents_and_versions(account, web):
    for name in ("d/e/a", "gone", "kept"):
        web.put(name, b"1")
        web.put(name, b"2", conflict="replace")
    web.post("delete", path="d")
    web.post("delete", path="gone")
    assert web.get("trash")["versions"] == 3
    for row in trash(web).values():
        web.post("trash/purge", **row)
    assert (trash(web), web.get("trash")["versions"]) == ({}, 1)
    web.delete("trash")
    assert web.get("versions", path="kept")["versions"] == []


def test_file_from_another_users_deleted_folder(account, web):
    (account.home / "roots").mkdir()
    create(account, {"roots/mine": b"mine"})
    shutil.rmtree(account.home / "roots")
    (row,) = trash(web).values()
    assert web.post("trash/restore", **row) == {"path": "/roots/mine", "skipped": 0, "left_out": 0, "of_others": 0}
    assert web.read("roots/mine") == b"mine"


def test_same_uid_with_another_root_sees_nothing(cluster, gateway, account, web):
    twin = Web.login(gateway, cluster.account(uid=account.uid))
    for client in (web, twin):
        client.put("f", b"1")
    web.put("f", b"2", conflict="replace")
    web.put("g", b"g")
    web.post("delete", path="g")
    web.post("snapshots", folder="/", name="s")
    assert trash(twin) == {} and twin.get("snapshots")["snapshots"] == []
    twin.post("trash/restore", 404, **trash(web)["/g"])
    twin.post("trash/purge", 404, **trash(web)["/g"])
    twin.post("versions", 404, path="f", id=web.get("versions", path="f")["versions"][0]["id"])
    twin.delete("trash")
    assert list(trash(web)) == ["/g"]


def test_restoring_a_version_keeps_the_current_one(cluster, account, web):
    def restore(size, **options):
        (version,) = [it for it in web.get("versions", path="f.txt")["versions"] if it["size"] == size]
        return web.post("versions", path="f.txt", id=version["id"], **options)

    web.put("f.txt", b"1")
    web.put("f.txt", b"22", conflict="replace")
    (account.home / "f.txt").write_bytes(b"333")
    (account.home / "f.txt").chmod(0o600)
    assert restore(1) == {"path": "/f.txt", "replaced": True}
    assert web.names() == ["f.txt"] and web.read("f.txt") == b"1"
    assert (account.home / "f.txt").stat().st_mode & 0o777 == 0o600
    assert [it["size"] for it in web.get("versions", path="f.txt")["versions"]] == [3, 2]
    assert web.read(restore(2, copy=True)["path"]) == b"22"
    cluster.dfs("trash", "set", account.home, "--keep", "off")
    assert restore(3) == {"path": "/f (restored 2).txt", "replaced": False}
    assert web.read("f.txt") == b"1"


def test_snapshots(account, web):
    create(account, {"p/d/a": b"a", "p/b": b"b"})
    (account.home / "p/d").chmod(0o700)
    (account.home / "roots").mkdir()
    which = {"folder": "/p", "name": "one"}
    web.post("snapshots", **which)
    web.post("snapshots", 409, **which)
    web.post("snapshots", 400, folder="/p", name="a/b")
    web.post("snapshots", 403, folder="/roots", name="one")
    assert [(it["folder"], it["name"]) for it in web.get("snapshots")["snapshots"]] == [("/p", "one")]
    web.post("delete", 409, path="p")
    assert web.names("p") == ["b", "d"]
    web.post("delete", path="p/d")
    web.put("p/b", b"changed", conflict="replace")
    web.put("p/newer", b"newer")

    listing = web.get("list", path="p/.snapshots/one")
    assert listing["snapshot"] and not listing["writable"]
    assert web.zip("p/.snapshots/one") == {"b": b"b", "d/": b"", "d/a": b"a"}
    web.put("p/.snapshots/one/x", b"", 403)
    os.chown(account.home / "p", 0, -1)
    mode = (account.home / "p").stat().st_mode
    (account.home / "p").chmod(0o777)
    for path in ["/", "b", "d/a"]:
        web.post("snapshots/restore", 403, path=path, **which)
    assert web.names("p") == ["b", "newer"]
    os.chown(account.home / "p", account.home.stat().st_uid, -1)
    (account.home / "p").chmod(mode)
    web.post("snapshots/restore", path="d/a", **which)
    assert web.read("p/d/a") == b"a" and web.read("p/b") == b"changed"
    assert (account.home / "p/d").stat().st_mode & 0o777 == 0o700
    web.post("snapshots/restore", path="/", **which)
    assert web.names("p") == ["b", "d"] and web.read("p/b") == b"b" and "/p/newer" in trash(web)
    web.delete("snapshots", **which)
    web.delete("snapshots", 404, **which)
    web.get("list", 404, path="p/.snapshots/one")
