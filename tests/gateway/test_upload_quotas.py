"""Unfinished uploads count against the quotas of their targets, and completions share their chunks."""

import json
import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import ClientError
from harness import Cluster, run, until
from s3_support import MIB, Bucket, refused
from web_client import PART as WEB_PART
from web_client import Web

PART = random.randbytes(5 * MIB)
CHUNK = 64 * MIB


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def used(cluster, *subject):
    """Returns the bytes and the inodes that `dfs quota show` reports."""
    quota = json.loads(cluster.dfs("--json", "quota", "show", *subject).stdout)["quotas"][0]
    return quota["bytes"], quota["inodes"]


def upload_of(completion):
    return {name: completion[name] for name in ("Key", "UploadId")}


def describe(cluster, path):
    return json.loads(cluster.dfs("--json", "file", "show", path).stdout)


def chunks(cluster, path):
    return [chunk["chunk"] for chunk in describe(cluster, path)["chunks"]]


def staged(cluster, upload_id):
    [found] = cluster.mount.glob(f".dfs-gateway/uploads/*/*/{upload_id}")
    return found


@pytest.mark.parametrize("kind", ["directory", "user", "group"])
def test_an_upload_fills_its_quota_exactly_and_completes(cluster, bucket, kind):
    uid = bucket.account.uid
    subject = {"directory": [bucket.dir], "user": ["--user", uid], "group": ["--group", uid + 10000]}[kind]
    os.chown(bucket.dir, uid, uid + 10000)
    bucket.dir.chmod(0o2755)
    inodes = used(cluster, *subject)[1]
    cluster.dfs("quota", "set", *subject, "--bytes", 11 * MIB, "--inodes", inodes + 1)
    completion = bucket.upload("key", [PART, PART, PART[:MIB]])
    assert used(cluster, *subject) == (11 * MIB, inodes + 1)
    bucket.upload_part(**upload_of(completion), PartNumber=2, Body=PART)
    with refused("QuotaExceeded", 403):
        bucket.upload_part(**upload_of(completion), PartNumber=3, Body=PART[: MIB + 1])
    with refused("QuotaExceeded", 403):
        bucket.create_multipart_upload(Key="second")
    with refused("InvalidRequest"):
        bucket.complete_multipart_upload(**completion, MpuObjectSize=1)
    bucket.complete_multipart_upload(**completion)
    assert bucket.get("key") == PART + PART + PART[:MIB]
    assert used(cluster, *subject) == (11 * MIB, inodes + 1)
    cluster.dfs("quota", "remove", *subject)


def test_parts_take_space_from_other_writers_of_their_target_only(cluster, bucket, second_gateway):
    other = bucket.account.home / "other"
    bucket.s3.create_bucket(Bucket="other")
    for directory in (bucket.dir, other):
        cluster.dfs("quota", "set", directory, "--bytes", "12M")
    upload = upload_of(bucket.upload("a/b/key", []))
    clients = [bucket, Bucket(second_gateway, bucket.account, create=False)]

    def send(number):
        try:
            return clients[number % 2].upload_part(**upload, PartNumber=number, Body=PART) and "stored"
        except ClientError as error:
            return error.response["Error"]["Code"]

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(send, range(1, 5))) == ["QuotaExceeded"] * 2 + ["stored"] * 2
    assert (used(cluster, bucket.dir), used(cluster, other), os.listdir(bucket.dir)) == ((10 * MIB, 1), (0, 0), [])
    with refused("QuotaExceeded"):
        bucket.put("plain", PART)
    assert "quota exceeded" in run("dd", "if=/dev/zero", f"of={bucket.dir}/f", "bs=1M", "count=5", check=False).stderr
    (bucket.dir / "f").unlink()
    elsewhere = {"Bucket": "other", "Key": "key"}
    elsewhere["UploadId"] = bucket.s3.create_multipart_upload(**elsewhere)["UploadId"]
    bucket.s3.upload_part(**elsewhere, PartNumber=1, Body=PART)
    bucket.abort_multipart_upload(**upload)
    assert (used(cluster, bucket.dir), used(cluster, other)) == ((0, 0), (5 * MIB, 1))


def test_surplus_small_parts_count_as_inodes(cluster, bucket):
    cluster.dfs("quota", "set", bucket.dir, "--inodes", 3)
    upload = upload_of(bucket.upload("key", [b""] * 3))
    with refused("QuotaExceeded"):
        bucket.upload_part(**upload, PartNumber=4)


def test_a_replacement_is_charged_to_the_old_owner(cluster, bucket):
    owner, path = bucket.account.uid + 20000, bucket.dir / "key"
    path.touch()
    os.chown(path, owner, owner)
    path.chmod(0o666)
    cluster.dfs("quota", "set", "--user", owner, "--bytes", "5M", "--inodes", 1)
    completion = bucket.upload("key", [PART])
    assert (used(cluster, "--user", owner), used(cluster, "--user", bucket.account.uid)[0]) == ((5 * MIB, 1), 0)
    bucket.complete_multipart_upload(**completion)
    assert (used(cluster, "--user", owner), path.stat().st_uid) == ((5 * MIB, 1), owner)
    cluster.dfs("quota", "remove", "--user", owner)


def test_parts_cannot_be_charged_to_a_target_that_the_user_may_not_write(cluster, bucket):
    upload = upload_of(bucket.upload("key", []))
    (bucket.dir / "key").touch(0o644)
    with refused("AccessDenied"):
        bucket.upload_part(**upload, PartNumber=1, Body=b"data")
    assert used(cluster, bucket.dir) == (0, 2)


def test_the_charge_follows_the_key_when_directories_change(cluster, bucket):
    for key in ("moved/", "removed/"):
        bucket.put(key)
    moved, removed = (bucket.upload(f"{name}/key", [bytes([1]) * MIB]) for name in ("moved", "removed"))
    (bucket.dir / "removed").rmdir()
    (bucket.dir / "moved").rename(bucket.account.home / "away")
    assert (used(cluster, bucket.dir), used(cluster, bucket.account.home / "away")) == ((MIB, 1), (MIB, 1))
    cluster.dfs("quota", "set", bucket.dir, "--bytes", "1M")
    with refused("QuotaExceeded"):
        bucket.complete_multipart_upload(**moved)
    cluster.dfs("quota", "set", bucket.dir, "--bytes", "2M")
    bucket.upload_part(**upload_of(moved), PartNumber=1, Body=bytes([1]) * MIB)
    assert used(cluster, bucket.account.home / "away") == (0, 0)
    for completion in (moved, removed):
        bucket.complete_multipart_upload(**completion)
    assert (bucket.keys(), used(cluster, bucket.dir)) == (["moved/key", "removed/key"], (2 * MIB, 4))


def test_an_upload_of_an_earlier_release_continues(cluster, bucket):
    completion = bucket.upload("key", [PART, b"end"])
    # The new directory has the same files, but the master does not know it as an upload.
    directory = staged(cluster, completion["UploadId"])
    plain = directory.with_name("plain")
    plain.mkdir(0o700)
    for file in list(directory.iterdir()):
        file.rename(plain / file.name)
    plain.rename(directory)
    assert used(cluster, bucket.dir) == (0, 0)
    bucket.upload_part(**upload_of(completion), PartNumber=2, Body=b"end")
    bucket.complete_multipart_upload(**completion)
    assert (bucket.get("key"), used(cluster, bucket.dir)) == (PART + b"end", (5 * MIB + 4096, 1))


def test_resumable_upload_needs_its_quota_once(cluster, gateway, account):
    web, data = Web.login(gateway, account), random.randbytes(WEB_PART + MIB)
    cluster.dfs("quota", "set", account.home, "--bytes", len(data), "--inodes", 2)
    upload, rival = (web.post("upload", path=path, size=len(data)) for path in ("f", "g"))
    for part in (0, 1, 0):
        web.put_part(upload, part, data[part * WEB_PART : (part + 1) * WEB_PART])
    assert web.put_part(rival, 1, data[WEB_PART:], 507)["code"] == "no-space"
    web.delete("upload", id=rival["id"])
    assert used(cluster, account.home) == (len(data), 1)
    web.post("upload/complete", id=upload["id"])
    assert (web.read("f"), used(cluster, account.home)) == (data, (len(data), 1))


def test_completion_shares_aligned_chunks_with_the_settings_of_the_target(cluster, bucket):
    cluster.dfs("goal", "set", bucket.dir, 1, "--cold", "2+1")
    bucket.put("plain", b"data")
    whole = PART[: 4 * MIB] * (CHUNK // (4 * MIB))
    for parts, shared in [([PART], [1]), ([whole, PART[: 2 * MIB]], [1, 2]), ([PART, PART], [])]:
        completion = bucket.upload("key", parts)
        directory = staged(cluster, completion["UploadId"])
        before = {number: chunks(cluster, directory / str(number))[0] for number in range(1, len(parts) + 1)}
        bucket.complete_multipart_upload(**completion)
        found, plain = (describe(cluster, bucket.dir / key) for key in ("key", "plain"))
        assert [number for number, chunk in before.items() if chunk in chunks(cluster, bucket.dir / "key")] == shared
        assert [found[name] for name in ("goal", "cold")] == [plain[name] for name in ("goal", "cold")]
        assert {len(chunk["members"]) for chunk in found["chunks"]} == {1}
        assert bucket.get("key") == b"".join(parts)
        (bucket.dir / "key").unlink()


def test_charge_and_sharing_survive_a_failover():
    check_completion_after_killing("leader")


def check_completion_after_killing(*members):
    """Completes an upload that fills the quota of `/`, and that a killed process has handled."""
    with Cluster("--secure", "--masters", 3, "--chunk-size", "8MiB", "--classes", "hdd,ssd,ssd") as cluster:
        gateway, account = cluster.gateway(*cluster.credential()), cluster.account()
        bucket, parts = Bucket(gateway, account), [random.randbytes(size * MIB) for size in (8, 16, 1)]
        cluster.dfs("goal", "set", bucket.dir, "--class", "ssd")
        completion = bucket.upload("key", parts)
        limit = used(cluster, cluster.mount)
        cluster.dfs("quota", "set", cluster.mount, "--bytes", limit[0], "--inodes", limit[1])
        paths = [staged(cluster, completion["UploadId"]) / str(number) for number in (1, 2, 3)]
        before = [chunk for path in paths for chunk in chunks(cluster, path)]
        holders = {member["name"] for path in paths for chunk in describe(cluster, path)["chunks"] for member in chunk["members"]}
        assert holders == {"cs2", "cs3"}

        for member in members:
            if member == "gateway":
                gateway.kill()
                gateway.start()
            else:
                cluster.dev("kill", member)
        until("a leader serves", lambda: cluster.dfs("quota", "list", check=False).returncode == 0)
        assert used(cluster, bucket.dir) == (25 * MIB, 1)
        bucket.complete_multipart_upload(**completion)
        assert chunks(cluster, bucket.dir / "key") == before
        assert describe(cluster, bucket.dir / "key")["class"] == "ssd"
        assert (bucket.get("key"), used(cluster, bucket.dir)) == (b"".join(parts), (25 * MIB, 1))
        assert json.loads(cluster.dfs("--json", "trash", "list", account.home).stdout)["entries"] == []
