"""WebHDFS: checksums, names of users and groups, ACLs, extended attributes and concat."""

import grp
import hashlib
import os
import pwd
import random
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import fsspec
import hdfs
import pytest
import requests
from harness import run
from webhdfs_client import Client

MIB = 1 << 20
DENIED, INVALID = "AccessControlException", "IllegalArgumentException"


@pytest.fixture
def web(gateway, account):
    return Client(gateway, account)


@pytest.fixture
def root(cluster, gateway, account):
    return Client(gateway, cluster.account(uid=0, root=f"/home/{account.name}"))


@pytest.fixture
def other(cluster, account):
    """Another account with the same root."""
    account.home.chmod(0o755)
    return cluster.account(root=f"/home/{account.name}")


def xattr(name, value=None, **params):
    return {"xattr.name": name, "xattr.value": value, **params}


def test_checksums_at_the_chunk_size(web, account):
    """long_spark.py compares the checksums with those of Hadoop's classes."""

    def checksum(size):
        with (account.home / "f").open("ab") as file:
            file.truncate(size)
        reply = web.get("/f", "GETFILECHECKSUM")
        assert reply["length"] == 28
        return reply["algorithm"], reply["bytes"][24:]

    def of_zeros(*blocks):
        """Takes each block's CRC32Cs."""
        return hashlib.md5(b"".join(hashlib.md5(bytes.fromhex(it)).digest() for it in blocks).ljust(32, b"\0")).hexdigest()

    whole, one_byte = "30fcedc0" * (64 * MIB // 512), "527d5351"
    assert checksum(0) == ("MD5-of-0MD5-of-0CRC32", "70bc8f4b72a86921468bf8e8441dce51")
    assert checksum(64 * MIB) == ("MD5-of-0MD5-of-512CRC32C", of_zeros(whole))
    assert checksum(64 * MIB + 1) == ("MD5-of-131072MD5-of-512CRC32C", of_zeros(whole, one_byte))
    assert web.error("GET", "/", "GETFILECHECKSUM") == web.error("GET", "/x", "GETFILECHECKSUM") == "FileNotFoundException"
    web.create("/unreadable", b"data", permission="200")
    assert web.error("GET", "/unreadable", "GETFILECHECKSUM") == DENIED


def test_python_clients(web, gateway, account, tmp_path):
    url = urlsplit(gateway.webhdfs_url)
    options = {"host": url.hostname, "port": url.port, "token": web.token}
    cache = {"cache_storage": str(tmp_path), "check_files": True}
    cached = fsspec.filesystem("filecache", target_protocol="webhdfs", target_options=options, **cache)
    for data in b"old", b"new":
        web.create("/f", data, overwrite="true")
        assert cached.cat("/f") == data
    client = hdfs.TokenClient(gateway.webhdfs_url, web.token)
    location = web.get("/f", "GETFILECHECKSUM", noredirect="true")
    assert client.checksum("/f") == requests.get(location, timeout=60).json()["FileChecksum"]
    client.set_acl("/f", "user:root:r--", clear=False)
    assert client.acl_status("/f")["entries"] == ["user:root:r--", "group::r--"]
    client.remove_acl_entries("/f", "user:root:")
    client.remove_acl("/f")
    assert client.acl_status("/f")["entries"] == []


def test_names_convert_in_both_directions(cluster, web, root, account):
    def chown(owner, group):
        root.ok("PUT", "/f", "SETOWNER", owner=owner, group=group)
        stat, status = (account.home / "f").stat(), web.status("/f")
        assert web.get("/", "LISTSTATUS")["FileStatus"] == [{**status, "pathSuffix": "f"}]
        return stat.st_uid, stat.st_gid, status["owner"], status["group"]

    web.create("/f")
    daemon, users = pwd.getpwnam("daemon").pw_uid, grp.getgrnam("users").gr_gid
    assert chown("root", "root") == (0, 0, "root", "root")
    assert chown("daemon", "users") == chown(daemon, users) == (daemon, users, "daemon", "users")
    assert chown(54321, 54321) == (54321, 54321, "54321", "54321")
    new = cluster.account()
    assert chown(new.name, new.name) == (new.uid, new.uid, new.name, new.name)
    numeric = cluster.gateway("--webhdfs-numeric-ids")
    assert [Client(numeric, account).status("/f")[key] for key in ("owner", "group")] == [str(new.uid)] * 2
    numeric.stop()
    cluster.dfs("user", "set", new.name, "--uid", 54322)
    assert web.status("/f")["owner"] == str(new.uid)
    # An account hides the host's user of the same name.
    cluster.dfs("user", "create", "daemon", "--uid", 54323)
    assert chown("daemon", 0)[::2] == (54323, "daemon") and chown(daemon, 0)[2] == str(daemon)
    cluster.dfs("user", "remove", "daemon")
    for name in "no-such-name", "a\0b", "-1", 2**32 - 1:
        assert root.error("PUT", "/f", "SETOWNER", group=name) == INVALID


def test_concurrent_acl_edits_through_two_gateways_lose_none(web, second_gateway, account):
    clients, uids = [web, Client(second_gateway, account)], range(70_000, 70_032)
    web.ok("PUT", "/d", "MKDIRS")

    def edit(uid):
        clients[uid % 2].ok("PUT", "/d", "MODIFYACLENTRIES", aclspec=f"user:{uid}:r--,default:user:{uid}:r--")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(edit, uids))
    entries = run("getfacl", "-cnE", account.home / "d").stdout.split()
    assert {f"{scope}user:{uid}:r--" for uid in uids for scope in ("", "default:")} <= set(entries)


def test_acls_are_those_of_a_mount(web, gateway, account, other):
    def edit(op, spec=None):
        web.ok("PUT", "/d", op, aclspec=spec)
        on_mount = run("getfacl", "-cnE", account.home / "d").stdout.split()
        assert web.status("/d").get("aclBit", False) == (len(on_mount) > 3)
        return ",".join(on_mount).replace(str(other.uid), "N")

    web.ok("PUT", "/d", "MKDIRS", permission="750")
    guest, name = Client(gateway, other), other.name
    assert guest.error("GET", "/d", "LISTSTATUS") == DENIED
    assert edit("MODIFYACLENTRIES", f"user:{name}:rwx") == "user::rwx,user:N:rwx,group::r-x,mask::rwx,other::---"
    guest.create("/d/by-guest")
    for op in "SETACL", "MODIFYACLENTRIES", "REMOVEACLENTRIES", "REMOVEACL", "REMOVEDEFAULTACL":
        assert guest.error("PUT", "/d", op, aclspec="default:user:root:rwx") == DENIED, op
    access = "user::rwx,user:N:rwx,group::r-x,mask::r-x,other::---"
    assert edit("MODIFYACLENTRIES", "mask::r-x") == access
    default = "default:user::rwx,default:group::r-x,default:group:N:rw-,default:mask::rwx,default:other::---"
    assert edit("SETACL", f"default:group:{other.uid}:rw-") == f"{access},{default}"
    status = web.get("/d", "GETACLSTATUS")
    assert status["entries"] == [f"user:{name}:rwx", "group::r-x", *default.replace("N", name).split(",")]
    assert (status["owner"], status["permission"], status["stickyBit"]) == (account.name, "750", False)
    web.create("/d/f")
    assert web.get("/d/f", "GETACLSTATUS")["entries"] == ["group::r-x", f"group:{name}:rw-"]
    assert [it["aclBit"] for it in web.get("/", "LISTSTATUS")["FileStatus"]] == [True]

    for path, op, spec, error in [
        ("/d", "SETACL", "user::rwx,other::---", "AclException"),
        ("/d", "REMOVEACLENTRIES", "group::", "AclException"),
        ("/d", "REMOVEACLENTRIES", f"user:{name},default:mask::", "AclException"),
        ("/d", "MODIFYACLENTRIES", "user:1:r--,user:1:rw-", "AclException"),
        ("/d/f", "MODIFYACLENTRIES", "default:user::rwx", "AclException"),
        ("/missing", "REMOVEACL", "", "FileNotFoundException"),
        *(("/d", "SETACL", spec, INVALID) for spec in ("", ",", "user:1", "user::wr-", "mask:1:r--", "user:nemo:r--")),
    ]:
        assert web.error("PUT", path, op, aclspec=spec) == error, spec
    assert web.get("/d", "GETACLSTATUS") == status

    assert edit("REMOVEACLENTRIES", f"user:{name}:") == f"user::rwx,group::r-x,mask::r-x,other::---,{default}"
    assert edit("SETACL", "user::rwx,group::---,other::r--") == f"user::rwx,group::---,other::r--,{default}"
    assert edit("REMOVEDEFAULTACL") == "user::rwx,group::---,other::r--"
    edit("MODIFYACLENTRIES", "group:1:rwx,default:user:1:rwx")
    assert edit("REMOVEACL") == "user::rwx,group::---,other::r--"
    # With the owner, the group, the mask and others, these are 511 entries.
    assert edit("MODIFYACLENTRIES", ",".join(f"user:{60000 + n}:r--" for n in range(507))).count(",") == 510
    assert web.error("PUT", "/d", "MODIFYACLENTRIES", aclspec="user:1:r--") == "AclException"


def test_extended_attributes_are_those_of_a_mount(web, account):
    def values(name=None, **params):
        return {it["name"]: it["value"] for it in web.get("/f", "GETXATTRS", **xattr(name, **params))}

    web.create("/f")
    file = account.home / "f"
    for value, stored in ("0x00fF", b"\0\xff"), ("0sYWI=", b"ab"), ('"0x é"', "0x é".encode()), (None, b""), ("a", b"a"):
        web.ok("PUT", "/f", "SETXATTR", **xattr("user.a", value))
        assert os.getxattr(file, "user.a") == stored
    os.setxattr(file, "user.b", b"\xff")
    assert values() == values(["user.b", "user.a"], encoding="text") == {"user.a": '"a"', "user.b": "0s/w=="}
    assert (values("user.a", encoding="HEX"), values("user.a", encoding="base64")) == ({"user.a": "0x61"}, {"user.a": "0sYQ=="})
    assert web.get("/f", "LISTXATTRS") == '["user.a","user.b"]'
    web.ok("PUT", "/f", "REMOVEXATTR", **xattr("user.b"))
    web.ok("PUT", "/f", "SETXATTR", **xattr("user." + "n" * 250, flag="CREATE"))
    for method, op, params, error in [
        ("PUT", "SETXATTR", xattr("user.a", flag="CREATE"), "IOException"),
        ("PUT", "SETXATTR", xattr("user.b", flag="REPLACE"), "IOException"),
        ("PUT", "REMOVEXATTR", xattr("user.b"), "IOException"),
        ("GET", "GETXATTRS", xattr(["user.a", "user.b"]), "IOException"),
        ("PUT", "SETXATTR", xattr("user.a", "0xg"), INVALID),
        *(("PUT", "SETXATTR", xattr(name), INVALID) for name in (None, "a", "user.", "user.\0", "user." + "n" * 251)),
    ]:
        assert web.error(method, "/f", op, **params) == error, params
    assert os.getxattr(file, "user.a") == b"a" and len(os.listxattr(file)) == 2


def test_privileged_and_internal_attributes_are_out_of_reach(web, root, gateway, account, other):
    s3, file = gateway.s3(account), "/bucket/f"
    s3.create_bucket(Bucket="bucket")
    s3.put_object(Bucket="bucket", Key="f", Body=b"data")
    web.ok("PUT", file, "SETACL", aclspec="user::rw-,user:1:r--,group::---,other::---")
    for name in "trusted.t", "user.u":
        root.ok("PUT", file, "SETXATTR", **xattr(name, "value"))
    assert (root.get(file, "LISTXATTRS"), web.get(file, "LISTXATTRS")) == ('["trusted.t","user.u"]', '["user.u"]')
    assert [it["name"] for it in web.get(file, "GETXATTRS")] == ["user.u"]
    assert web.error("GET", file, "GETXATTRS", **xattr("trusted.t")) == "IOException"
    reserved = "user.dfs.s3", "trusted.dfs.csi", "security.capability", "system.posix_acl_access", "raw.a"
    for client, name in [(web, "trusted.t"), (Client(gateway, other), "user.u"), *((root, name) for name in reserved)]:
        for method, op in [("PUT", "SETXATTR"), ("PUT", "REMOVEXATTR"), ("GET", "GETXATTRS")][: 2 if client is web else 3]:
            assert client.error(method, file, op, **xattr(name)) == DENIED, (op, name)


def test_concat(web, account):
    parts = {f"/d/{size}": random.randbytes(size) for size in (MIB + 1, 0, 1, MIB - 1)}
    for path, data in parts.items():
        web.create(path, data)
    web.create("/f", b"head", permission="640", replication=1)
    web.ok("PUT", "/f", "SETXATTR", **xattr("user.a", "kept"))
    web.ok("PUT", "/f", "MODIFYACLENTRIES", aclspec="user:root:r--")
    before, names = web.get("/f", "GETACLSTATUS"), set(os.listxattr(account.home / "f"))
    assert web.ok("POST", "/f", "CONCAT", sources=",".join(parts)).content == b""
    assert web.read("/f") == b"head" + b"".join(parts.values()) and web.names("/d") == []
    assert web.get("/f", "GETACLSTATUS") == before and web.status("/f")["replication"] == 1
    assert set(os.listxattr(account.home / "f")) == names and os.getxattr(account.home / "f", "user.a") == b"kept"


def test_a_refused_concat_changes_nothing(cluster, web, root, account):
    for path in "/d/f", "/d/a":
        web.create(path, bytes(MIB))
    web.create("/read-only", b"data", permission="444")
    web.ok("PUT", "/link", "CREATESYMLINK", destination="/d/a")
    root.create("/theirs/a", b"data", permission="666")
    root.ok("PUT", "/sticky", "MKDIRS", permission="1777")
    root.create("/sticky/a", b"data", permission="666")
    cluster.dfs("quota", "set", account.home / "d", "--bytes", "3MiB")
    for target, sources, error in [
        *(("/d/f", sources, INVALID) for sources in ("", "a", "/d/a,", "/d/f", "/d/a,/d/a", "/d", "/link")),
        ("/link", "/d/a", INVALID),
        ("/d/f", ",".join(["/x"] * 1025), INVALID),
        ("/d/f", ",".join(["/x"] * 1024), "FileNotFoundException"),
        ("/d/f", "/d/a,/x", "FileNotFoundException"),
        ("/x", "/d/a", "FileNotFoundException"),
        ("/read-only", "/d/a", DENIED),
        ("/d/f", "/d/a,/theirs/a", DENIED),
        ("/d/f", "/d/a,/sticky/a", DENIED),
        ("/d/f", "/d/a", "QuotaExceededException"),
    ]:
        assert web.error("POST", target, "CONCAT", sources=sources) == error, (target, sources)
    assert web.read("/d/f") == web.read("/d/a") == bytes(MIB) and web.read("/sticky/a") == web.read("/read-only")


def test_a_repeated_concat_appends_nothing_twice(web, second_gateway, account):
    for path in "/f", "/a", "/log/b":
        web.create(path, path.encode())
    # An append-only directory fails the deletion, after the target was replaced.
    run("chattr", "+a", account.home / "log")
    try:
        response = web.request("POST", "/f", "CONCAT", sources="/a,/log/b")
    finally:
        run("chattr", "-a", account.home / "log")
    assert "/f is complete" in response.text and web.names("/") == ["f", "log"] and web.names("/log") == ["b"]
    Client(second_gateway, account).ok("POST", "/f", "CONCAT", sources="/a,/log/b")
    assert web.read("/f") == b"/f/a/log/b" and web.names("/log") == []
