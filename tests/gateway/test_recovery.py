"""Restores what was deleted, replaced or moved through the gateway."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import run
from web_client import Web, create
from webhdfs_client import Client

# Names that a guess would take for SQLite's journals.
JOURNALS = {"work": b"w", "work-journal": b"j", "travel-journal/day1.txt": b"1"}


@pytest.fixture
def web(gateway, account):
    return Web.login(gateway, account)


def contents(top):
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


def row(web, path):
    (found,) = [{"id": it["id"], "path": path} for it in web.get("trash")["entries"] if it["path"] == path]
    return found


def delete(how, gateway, account, names):
    """Deletes the folder `box/d`, which has these files."""
    keys = [f"d/{name}" for name in names]
    if how == "browser":
        Web.login(gateway, account).post("delete", path="box/d")
    elif how == "webhdfs":
        assert Client(gateway, account).boolean("DELETE", "/box/d", "DELETE", recursive="true")
    elif how == "s3-singly":
        s3 = gateway.s3(account)
        for key in keys:
            s3.delete_object(Bucket="box", Key=key)
    else:
        conditions = {"ETag": "*"} if how == "s3-conditional" else {}
        reply = gateway.s3(account).delete_objects(Bucket="box", Delete={"Objects": [{"Key": key, **conditions} for key in keys]})
        assert "Errors" not in reply


@pytest.mark.parametrize("how", ["browser", "webhdfs", "s3-batch", "s3-conditional", "s3-singly"])
def test_folder_returns_with_names_like_journals(how, gateway, account, web):
    for name, data in JOURNALS.items():
        web.put(f"box/d/{name}", data)
    delete(how, gateway, account, JOURNALS)
    assert web.post("trash/restore", **row(web, "/box/d")) == {"path": "/box/d", "skipped": 0, "left_out": 0, "of_others": 0}
    assert contents(account.home / "box/d") == JOURNALS


@pytest.mark.parametrize("how", ["browser", "webhdfs"])
def test_folder_returns_without_what_was_deleted_just_before(how, gateway, account, web):
    create(account, {"box/d/old": b"", "box/d/new": b""})
    web.post("delete", path="box/d/old")
    delete(how, gateway, account, [])
    assert web.post("trash/restore", **row(web, "/box/d"))["left_out"] == 1
    assert web.names("box/d") == ["new"]


def test_folder_returns_whole_after_the_gateway_paused(cluster):
    # Each deletion must last long enough to be interrupted.
    counts = {"browser": 600, "webhdfs": 600, "s3-batch": 600, "s3-singly": 100}
    cases = [(how, cluster.gateway(), cluster.account()) for how in counts]

    def check(how, gateway, account):
        names = [str(number) for number in range(counts[how])]
        create(account, {"box/d": None})
        run("touch", *names, cwd=account.home / "box/d", user=account.uid, group=account.uid)

        def left():
            """Reads the count that the master keeps, which does not delay the deletion."""
            return int(dict(it.split("=") for it in os.getxattr(account.home / "box", "dfs.usage").decode().split())["inodes"])

        deletion, deadline = pool.submit(delete, how, gateway, account, names), time.monotonic() + 60
        while left() > len(names) - 5 and not deletion.done():
            assert time.monotonic() < deadline
        gateway.process.send_signal(signal.SIGSTOP)
        try:
            time.sleep(3.5)
            assert left() > 2, f"{how}: the deletion ended before the pause"
        finally:
            gateway.process.send_signal(signal.SIGCONT)
        deletion.result()
        gateway.stop()
        cluster.dfs("trash", "restore", account.home / "box/d")
        return len(os.listdir(account.home / "box/d"))

    with ThreadPoolExecutor(2 * len(cases)) as pool:
        assert dict(zip(counts, pool.map(lambda case: check(*case), cases), strict=True)) == counts


def move(web, source, to):
    web.post("move", **{"from": source, "to": to})


def sizes(web, path):
    return [version["size"] for version in web.get("versions", path=path)["versions"]]


def restore(web, path, size, expect=200, **options):
    (version,) = [it for it in web.get("versions", path=path)["versions"] if it["size"] == size]
    return web.post("versions", expect, path=path, id=version["id"], **options)


def test_versions_follow_a_file(second_gateway, account, web):
    create(account, {"box/a": b"1", "other": None})
    (account.home / "box/a").write_bytes(b"22")
    web.put("box/a", b"333", conflict="replace")
    move(web, "box/a", "box/b")
    assert sizes(web, "box/b") == [2, 1]
    second_gateway.s3(account).put_object(Bucket="box", Key="b", Body=b"4444")
    (account.home / "box/b").write_bytes(b"55555")
    move(web, "box/b", "other/c")
    assert sizes(web.through(second_gateway), "other/c") == [4, 3, 2, 1]

    # A new file with a former name has its own history.
    web.put("box/a", b"x" * 10)
    assert sizes(web, "box/a") == []
    web.put("box/a", b"x" * 11, conflict="replace")
    move(web, "box/a", "box/b")
    assert sizes(web, "box/b") == [10]
    web.post("delete", path="box/b")
    web.post("trash/purge", **row(web, "/box/b"))
    assert web.get("trash")["versions"] == 4

    web.post("delete", path="box")
    assert restore(web, "other/c", 2) == {"path": "/other/c", "replaced": True}
    assert web.read("other/c") == b"22" and sizes(web, "other/c") == [5, 4, 3, 1]
    web.post("delete", path="other/c")
    web.post("trash/purge", **row(web, "/other/c"))
    assert web.get("trash")["versions"] == 0


@pytest.mark.parametrize("copy", [True, False])
def test_restore_keeps_the_versions_from_before_a_move(copy, cluster, account, web):
    web.put("a", b"0")
    web.put("a", bytes(2 << 20), conflict="replace")
    move(web, "a", "b")
    web.put("b", bytes(3 << 20), conflict="replace")
    if not copy:
        cluster.dfs("quota", "set", account.home, "--bytes", "4M")
    restored = restore(web, "b", 2 << 20, copy=copy)["path"]
    if copy:
        web.post("delete", path=restored)
        web.post("trash/purge", **row(web, restored))
    assert sizes(web, "b") == ([1] if copy else [3 << 20, 1])


def test_versions_follow_a_file_that_a_team_mate_moves(cluster, gateway, account, web):
    mate = Web.login(gateway, cluster.account(root=f"/home/{account.name}"))
    account.home.chmod(0o777)
    web.put("a", b"1")
    web.put("a", b"22", conflict="replace")
    move(mate, "a", "b")
    assert (sizes(web, "b"), sizes(mate, "b")) == ([1], [])


@pytest.mark.parametrize("quota", ["directory", "user"])
def test_version_is_restored_near_a_quota(quota, cluster, account, web):
    small, large = os.urandom(2 << 20), os.urandom(3 << 20)
    web.put("f", os.urandom(5 << 20))
    web.put("f", small, conflict="replace", modified=1_000_000)
    os.setxattr(account.home / "f", "user.note", b"kept")
    web.put("f", large, conflict="replace")
    (account.home / "f").chmod(0o640)
    _, visitor = web.share("f")
    cluster.dfs("quota", "set", *([account.home] if quota == "directory" else ["--user", account.uid]), "--bytes", "4M")

    restore(web, "f", len(small), 507, copy=True)
    restore(web, "f", 5 << 20, 507)
    assert web.read("f") == large
    assert restore(web, "f", len(small)) == {"path": "/f", "replaced": True}
    assert web.names() == ["f"] and visitor.read("f") == small and sizes(web, "f") == [len(large), 5 << 20]
    found = (account.home / "f").stat()
    assert (found.st_mode & 0o777, found.st_mtime, os.getxattr(account.home / "f", "user.note")) == (0o640, 1000, b"kept")
    assert restore(web, "f", len(large))["replaced"] and web.read("f") == large
