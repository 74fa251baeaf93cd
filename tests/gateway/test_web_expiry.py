"""The end of sessions, links and unfinished uploads, and what it frees."""

import json
import time

import pytest
from harness import until
from web_client import PART, Web, create


def used(cluster, account):
    return cluster.report("quota", "show", account.home)["quotas"][0]["bytes"]


def abandon(client, path):
    """Sends the first of two parts."""
    upload = client.post("upload", path=path, size=PART + 1)
    client.put_part(upload, 0, bytes(PART))
    return upload


def set_expiry(record, expires):
    record.write_text(json.dumps({**json.loads(record.read_text()), "expires": expires}))


@pytest.mark.parametrize("end", ["page", "command", "expiry", "discard"])
def test_the_owner_sees_and_frees_the_parts_of_visitors(cluster, gateway, second_gateway, account, end):
    create(account, {"inbox": None})
    web = Web.login(gateway, account)
    (link, visitor), (other_link, other) = (web.share("inbox", upload=True) for _ in range(2))
    gone, stays = abandon(visitor.through(second_gateway), "gone"), abandon(other, "stays")
    listed = [(it["path"], it["link"], it["parts"]) for it in web.get("uploads")["uploads"]]
    assert (listed, used(cluster, account)) == ([("/gone", link["id"], [0]), ("/stays", other_link["id"], [0])], 2 * PART)
    other.delete("upload", 404, id=gone["id"])
    Web.login(gateway, cluster.account()).delete("upload", 404, id=gone["id"])
    web.put_part(gone, 1, b"x", 404)
    if end == "page":
        web.delete("links", id=link["id"])
    elif end == "command":
        cluster.dfs("share", "revoke", link["id"])
    elif end == "discard":
        web.delete("upload", id=gone["id"])
    else:
        set_expiry(next(cluster.mount.glob(f".dfs-gateway/links/{link['id']}*")), int(time.time()))
        assert [it["id"] for it in web.get("uploads")["uploads"]] == [stays["id"]]
    assert used(cluster, account) == PART
    visitor.put_part(gone, 1, b"x", 404)
    other.put_part(stays, 1, b"x")
    other.post("upload/complete", id=stays["id"])
    assert web.read("inbox/stays") == bytes(PART) + b"x"


def test_an_expired_session_ends_on_every_gateway_and_keeps_its_uploads(cluster, gateway, second_gateway, account):
    web = Web.login(gateway, account)
    upload = abandon(web, "f")
    account_id = json.loads((cluster.mount / ".dfs-gateway/users" / account.name).read_text())["id"]
    [record] = cluster.mount.glob(f".dfs-gateway/sessions/{account_id}/*")
    assert json.loads(record.read_text())["expires"] == pytest.approx(time.time() + 14 * 86400, abs=120)
    set_expiry(record, int(time.time()))
    for client in web, web.through(second_gateway):
        assert client.put_part(upload, 1, b"x", 401)["code"] == "login"
        assert client.get("session") == {"user": None}
    web = Web.login(second_gateway, account)
    web.put_part(upload, 1, b"x")
    web.post("upload/complete", id=upload["id"])
    assert web.read("f") == bytes(PART) + b"x"


def test_a_gateway_frees_expired_uploads_and_those_of_expired_links(cluster, account):
    state = ["--state-dir", "/.web-expiry"]
    gateway = cluster.gateway(*state)
    add = ["add", account.name, "--uid", account.uid, "--root", f"/home/{account.name}", "--password-stdin"]
    cluster.dfs("user", *state, *add, input=account.password)
    web = Web.login(gateway, account)
    link, visitor = web.share("/", upload=True)
    abandon(visitor, "visitor's")
    own = abandon(web, "own")
    set_expiry(next(cluster.mount.glob(f".web-expiry/links/{link['id']}*")), int(time.time()))
    assert visitor.get("list", 404, path="/")["code"] == "link-gone"
    # A gateway looks for expired records when it starts, and then every hour.
    gateway.stop()
    gateway.start()
    until("the visitor's parts are freed", lambda: used(cluster, account) == PART)
    assert web.get("upload", id=own["id"])["parts"] == [0]
    hasty = cluster.gateway(*state, "--upload-expiry", "1s")
    until("the owner's parts are freed", lambda: used(cluster, account) == 0)
    assert web.put_part(own, 1, b"x", 404)["code"] == "not-found"
    gateway.stop()
    hasty.stop()
