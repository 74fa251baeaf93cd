"""WebHDFS: authentication, confinement, bad input, limits, peers, and failures of the gateway and of a master."""

import contextlib
import dataclasses
import http.client
import json
import os
from urllib.parse import urlsplit

import pytest
import requests
from harness import Cluster, until
from webhdfs_client import Client, exception

DENIED = "AccessControlException"


@pytest.fixture
def web(gateway, account):
    return Client(gateway, account)


def test_only_a_valid_key_is_accepted(web, account, cluster):
    def status(auth=None, **params):
        return requests.get(web.url, params={"op": "LISTSTATUS", **params}, auth=auth, timeout=60).status_code

    assert status(delegation=web.token) == status((account.key, account.secret)) == 200
    assert status() == 401
    for token in web.token[:-1], web.token + "0", f"{account.key}:", ":", "../users/x:y", "AAAA", "é", "A" * 9999:
        assert status(delegation=token) == 403, token
    assert status((account.name, account.password)) == status(**{"user.name": account.name}) == 403
    assert status(delegation=web.token, doas="root") == 403
    assert web.error("PUT", "/d", "MKDIRS", headers={"Origin": "http://other.test"}) == DENIED

    stream = web.stream("PUT", "/late", "CREATE").write(b"data")
    cluster.dfs("key", "revoke", account.key)
    until("the key stops working", lambda: status(delegation=web.token) == 403)
    # The gateway closes the connection of a running transfer, unless the upload ends first.
    with contextlib.suppress(ConnectionError):
        assert stream.close() == 403
    assert list(account.home.iterdir()) == []


def test_keys_with_a_scope(web, account, cluster, gateway):
    def client(*options):
        key = json.loads(cluster.dfs("--json", "key", "create", account.name, *options).stdout)
        return Client(gateway, dataclasses.replace(account, key=key["access_key_id"], secret=key["secret_access_key"]))

    web.create("/bucket/f", b"data")
    reader, before = client("--read-only"), web.status("/bucket/f")
    assert reader.read("/bucket/f") == b"data" and reader.names("/") == ["bucket"]
    for op in "GETFILECHECKSUM", "GETACLSTATUS", "GETXATTRS":
        assert reader.get("/bucket/f", op) == web.get("/bucket/f", op)
    changes = ["CREATE", "MKDIRS", "RENAME", "SETPERMISSION", "SETOWNER", "SETTIMES", "SETACL", "REMOVEACL", "SETXATTR", "CREATESNAPSHOT"]
    for method, op in [*(("PUT", op) for op in changes), ("POST", "APPEND"), ("POST", "CONCAT"), ("DELETE", "DELETE")]:
        for step in "", "&data=true":
            url = f"{reader.url}/bucket/f?op={op}&overwrite=true&delegation={reader.token}{step}"
            response = requests.request(method, url, timeout=60)
            assert exception(response) == (403, DENIED) and "read-only" in response.text, op
    assert web.status("/bucket/f") == before
    response = client("--bucket", "bucket").request("GET", "/bucket/f", "OPEN")
    assert exception(response) == (403, DENIED) and "limited to the S3 bucket bucket" in response.text


def test_no_path_leads_out_of_the_root(web, account, cluster, gateway):
    other = cluster.account()
    other.home.chmod(0o777)
    (other.home / "secret").write_text("secret")
    for path in "/..", f"/%2e%2e/{other.name}/secret", f"/a%2f..%2f..%2f{other.name}", "/.", "/a%00":
        # requests would normalise the path.
        connection = http.client.HTTPConnection(urlsplit(web.url).netloc, timeout=60)
        connection.request("GET", f"/webhdfs/v1{path}?op=GETFILESTATUS&delegation={web.token}")
        assert connection.getresponse().status == 400, path
        connection.close()
    web.create("/f")
    for name, target in ("relative", f"../{other.name}"), ("absolute", f"/home/{other.name}"):
        (account.home / name).symlink_to(target)
        assert web.error("GET", f"/{name}/secret", "OPEN") == "FileNotFoundException"
        assert not web.boolean("PUT", "/f", "RENAME", destination=f"/{name}/f")
        assert web.request("PUT", f"/{name}/new", "CREATE").status_code in (403, 404)
    assert web.error("PUT", "/f", "RENAME", destination=f"/../{other.name}/f") == "IllegalArgumentException"
    assert os.listdir(other.home) == ["secret"]

    root = Client(gateway, cluster.account(uid=0, root="/"))
    assert ".dfs-gateway" not in root.names("/")
    for method, op in ("GET", "LISTSTATUS"), ("GET", "GETCONTENTSUMMARY"), ("PUT", "CREATESNAPSHOT"), ("DELETE", "DELETE"):
        assert root.error(method, "/.dfs-gateway/keys", op, recursive="true") == DENIED


def check_rights(cluster, gateway):
    """Checks the requests that reach the master as those of a tool, with the account's uid and groups."""
    owner = cluster.account()
    owner.home.chmod(0o755)
    root = f"/home/{owner.name}"
    web, member, stranger = (
        Client(gateway, it)
        for it in (owner, cluster.account("--groups", owner.uid, root=root), cluster.account(root=root))
    )
    web.create("/d/private/f", b"data", permission="640", replication=1)
    web.ok("PUT", "/d/private", "SETPERMISSION", permission="750")
    assert member.read("/d/private/f") == b"data" and member.status("/d/private/f")["replication"] == 1
    assert member.get("/d", "GETCONTENTSUMMARY")["fileCount"] == 1
    for path, op in ("/d/private/f", "OPEN"), ("/d/private", "LISTSTATUS"), ("/d", "GETCONTENTSUMMARY"):
        assert stranger.error("GET", path, op) == DENIED
    web.ok("PUT", "/d", "CREATESNAPSHOT", snapshotname="s")
    for method, path, op in [
        ("PUT", "/d", "CREATESNAPSHOT"),
        ("DELETE", "/d", "DELETESNAPSHOT"),
        ("PUT", "/d/private/f", "SETREPLICATION"),
        ("PUT", "/d/private/f", "CREATE"),
        ("POST", "/d/private/f", "APPEND"),
        ("DELETE", "/d/private/f", "DELETE"),
    ]:
        assert member.error(method, path, op, snapshotname="s", replication=2, overwrite="true") == DENIED, op
    return web


def test_requests_have_the_accounts_rights(cluster, gateway):
    check_rights(cluster, gateway)


def test_a_secure_group_of_masters_with_a_failover():
    with Cluster("--secure", "--masters", "3") as cluster:
        option, credential = cluster.credential()
        web = check_rights(cluster, cluster.gateway(option, credential))
        web.create("/d/a", b"a")
        web.create("/d/b", b"b")
        web.ok("PUT", "/d/a", "MODIFYACLENTRIES", aclspec="user:root:r--")
        web.ok("PUT", "/d/a", "SETXATTR", **{"xattr.name": "user.a"})
        cluster.dev("kill", "leader")
        web.ok("PUT", "/d", "CREATESNAPSHOT", snapshotname="t")
        assert [it["dirStatus"]["pathSuffix"] for it in web.get("/d", "GETSNAPSHOTLIST")] == ["s", "t"]
        web.ok("POST", "/d/a", "CONCAT", sources="/d/b")
        assert web.read("/d/a") == b"ab" and web.get("/d/a", "LISTXATTRS") == '["user.a"]'
        assert web.get("/d/a", "GETACLSTATUS") == web.get("/d/.snapshot/t/a", "GETACLSTATUS")
        assert web.get("/d/a", "GETFILECHECKSUM") != web.get("/d/.snapshot/t/a", "GETFILECHECKSUM")
        assert web.status("/d/.snapshot/t/a")["aclBit"]
        assert web.error("POST", "/d/a", "CONCAT", sources="/d/.snapshots/t/b") == "IOException"

        cluster.dfs("credential", "revoke", credential.stem)
        until("the gateway has lost the cluster", lambda: "Standby" in web.request("GET", "/", "LISTSTATUS").text)
        assert exception(web.request("PUT", "/new", "MKDIRS")) == (503, "StandbyException")


def test_bad_requests_are_explained(web):
    web.create("/f")
    for method, op, params in [
        ("GET", "", {}),
        ("GET", "OPEN", {"offset": "-1"}),
        ("GET", "OPEN", {"length": 2**63}),
        ("GET", "CHECKACCESS", {"fsaction": "xwr"}),
        ("PUT", "CREATE", {"overwrite": "maybe"}),
        ("PUT", "CREATE", {"replication": "0"}),
        ("PUT", "SETPERMISSION", {"permission": "4755"}),
        ("PUT", "SETOWNER", {"owner": "no such account"}),
        ("PUT", "SETTIMES", {"accesstime": "-2"}),
        ("PUT", "RENAME", {"destination": "relative"}),
        ("POST", "TRUNCATE", {}),
    ]:
        assert exception(web.request(method, "/f", op, **params)) == (400, "IllegalArgumentException"), (op, params)
    for method, op in ("PUT", "SETQUOTA"), ("GET", "CONCAT"), ("GET", "DELETE"):
        assert exception(web.request(method, "/f", op)) == (400, "UnsupportedOperationException")
    web.create("/" + "n" * 255)
    assert web.error("PUT", "/" + "n" * 256, "CREATE") == "IllegalArgumentException"
    assert web.error("GET", "/", "OPEN") == "FileNotFoundException"


def test_limits_trusted_names_and_a_killed_gateway(cluster, account):
    gateway = cluster.gateway("--max-file-size", "1000", "--max-requests", "2", "--webhdfs-trust-user-name")
    web = Client(gateway, account)
    for name, status in (account.name, 200), ("nobody", 403), ("../keys", 403):
        assert web.request("GET", "/", "LISTSTATUS", delegation=None, **{"user.name": name}).status_code == status
    assert [web.stream("PUT", f"/{n}", "CREATE").write(bytes(n)).close() for n in (999, 1000, 1001)] == [201, 201, 403]
    assert web.error("PUT", "/1001", "CREATE", data=bytes(1001)) == "IOException"
    assert [web.stream("POST", "/999", "APPEND").write(bytes(n)).close() for n in (2, 1)] == [403, 200]
    assert web.read("/999") == web.read("/1000") == bytes(1000)

    # Written on the mount: a file that the gateway wrote would be unreadable until its session expires.
    (account.home / "old").write_bytes(b"old")
    os.chown(account.home / "old", account.uid, account.uid)
    # Both must be admitted first. Otherwise the listing can take the second slot, and an upload is refused instead.
    streams = [web.stream("PUT", path, "CREATE", admitted=True, overwrite="true").write(b"new") for path in ("/old", "/new")]
    assert web.request("GET", "/", "LISTSTATUS").status_code == 503
    gateway.kill()
    assert sorted(os.listdir(account.home)) == ["1000", "999", "old"] and (account.home / "old").read_bytes() == b"old"
    for stream in streams:
        stream.connection.close()


def test_transfers_go_to_a_running_peer(cluster, account):
    peer = cluster.gateway()
    gateway = cluster.gateway("--webhdfs-peer", peer.webhdfs_url)
    web = Client(gateway, account)

    def target(**params):
        return web.get("/f", "OPEN", noredirect="true", **params).split("/webhdfs")[0]

    stream = web.stream("PUT", "/f", "CREATE").write(b"data")
    assert stream.url.netloc == peer.addresses["webhdfs"]
    web.ok("PUT", "/f", "SETPERMISSION", permission="600")
    assert stream.close() == 201 and web.status("/f")["permission"] == "600"
    assert not list(cluster.mount.glob(".dfs-gateway/webhdfs-uploads/*"))
    assert target() == peer.webhdfs_url and web.read("/f") == b"data"
    assert target(excludedatanodes=peer.addresses["webhdfs"]) == gateway.webhdfs_url
    basic = requests.get(web.url + "/f?op=OPEN&noredirect=true", auth=(account.key, account.secret), timeout=60)
    assert json.loads(basic.content)["Location"].startswith(gateway.webhdfs_url)
    peer.stop()
    until("the stopped peer is avoided", lambda: target() == gateway.webhdfs_url)
    gateway.stop()
