"""Bad requests, limits, confinement and interrupted uploads."""

import dataclasses
import datetime
import hashlib
import os
import random
import re
from pathlib import Path

import botocore.auth
import pytest
import requests
from botocore.awsrequest import AWSRequest
from harness import until
from s3_support import MIB, Bucket, b64, digest, put_signed_chunks, refused, reply_of

EMPTY_SHA256 = hashlib.sha256().hexdigest()
UNSIGNED_CHUNKS = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def test_only_complete_and_recent_version_4_signatures_are_accepted(bucket, monkeypatch):
    bucket.put("key", b"old")
    url, account = bucket.gateway.s3_url, bucket.account
    assert "AccessDenied" in requests.get(f"{url}/data/key").text
    for code, changes in [("InvalidAccessKeyId", {"key": "UNKNOWN"}), ("SignatureDoesNotMatch", {"secret": "wrong"})]:
        with refused(code):
            Bucket(bucket.gateway, dataclasses.replace(account, **changes), create=False).put("key", b"new")
    assert bucket.send(bucket.sign("PUT", "/data/key"), b"new", {"x-amz-meta-added": "1"}).code == "AccessDenied"
    assert bucket.get("key") == b"old"
    for minutes, code in [(-16, "RequestTimeTooSkewed"), (-14, None), (14, None), (16, "RequestTimeTooSkewed")]:
        skewed = datetime.datetime.now(datetime.UTC) + datetime.timedelta(minutes=minutes)
        monkeypatch.setattr(botocore.auth, "get_current_datetime", lambda skewed=skewed: skewed)
        assert bucket.raw("GET", "/data/key").code == code


def test_parameters_of_a_presigned_url_act_as_headers(bucket):
    def put(query):
        request = AWSRequest("PUT", f"{bucket.gateway.s3_url}/data/key?{query}")
        botocore.auth.S3SigV4QueryAuth(bucket.signer.credentials, "s3", "us-east-1").add_auth(request)
        return requests.put(request.url, data=b"data").status_code

    assert put("x-amz-server-side-encryption=AES256") == 501
    assert put("x-amz-checksum-crc32=AAAAAQ%3D%3D") == 400
    assert put("x-amz-meta-k=v&x-amz-checksum-crc32=AAAAAA%3D%3D&x-id=PutObject") == 200
    assert bucket.head_object(Key="key")["Metadata"] == {"k": "v"}


def test_unsupported_features_are_refused_and_change_nothing(bucket):
    bucket.put("key", b"old", ACL="private", StorageClass="STANDARD")
    for header in [
        {"ACL": "public-read-write"},
        {"GrantRead": "id=someone"},
        {"StorageClass": "GLACIER"},
        {"ServerSideEncryption": "AES256"},
        {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": "k" * 32},
        {"ObjectLockLegalHoldStatus": "ON"},
        {"WriteOffsetBytes": 3},
        {"ChecksumAlgorithm": "SHA512"},
        {"IfNoneMatch": '"tag"'},
    ]:
        with refused("NotImplemented", 501):
            bucket.put("key", b"new", **header)
    for call in [
        lambda: bucket.put_bucket_encryption(ServerSideEncryptionConfiguration={"Rules": [{"BucketKeyEnabled": True}]}),
        lambda: bucket.put_object_legal_hold(Key="key", LegalHold={"Status": "ON"}),
        lambda: bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"}),
        lambda: bucket.get("key", VersionId="1"),
        lambda: bucket.delete_object(Key="key", VersionId="1"),
        lambda: bucket.copy_object(Key="key", CopySource="data/key?versionId=1"),
        lambda: bucket.put("marker/", IfNoneMatch="*"),
        lambda: bucket.s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True),
    ]:
        with refused("NotImplemented", 501):
            call()
    for method, query in [("DELETE", "annotation&annotationName=a"), ("PUT", "partNumber=1"), ("DELETE", "future")]:
        assert bucket.raw(method, f"/data/key?{query}").code == "NotImplemented", query
    assert bucket.raw("PUT", "/data/key?renameObject", headers={"x-amz-rename-source": "data/old"}).code == "NotImplemented"
    assert (bucket.keys(), bucket.get("key", VersionId="null")) == (["key"], b"old")
    assert bucket.get_object_tagging(Key="key")["TagSet"] == []
    assert "Status" not in bucket.get_bucket_versioning()


def test_no_key_or_symlink_leaves_the_root(bucket, cluster):
    outside = cluster.mount / f"outside-{bucket.account.name}"
    outside.mkdir()
    secret = outside / "secret"
    secret.write_text("secret")
    outside.chmod(0o777)
    secret.chmod(0o666)
    up = f"../../../{outside.name}"
    for key in [f"{up}/secret", f"{up}/secret".replace("..", "%2E%2E"), "a//b", "/a", "./a", "a/..", "a%00b", "a//"]:
        request = bucket.sign("PUT", f"/data/{key}".replace("%2E", "."))
        request.url = f"{bucket.gateway.s3_url}/data/{key}"
        assert bucket.send(request).code == "InvalidArgument", key
    assert bucket.raw("GET", f"/data/{up}/secret").code == "NoSuchKey"
    assert bucket.raw("DELETE", f"/data/{up}/secret").status == 204
    assert bucket.raw("GET", "/../").code == "InvalidBucketName"
    for name, target in {"relative": up, "absolute": f"/{outside.name}", "mounted": outside}.items():
        (bucket.dir / name).symlink_to(target)
        with refused("NoSuchKey"):
            bucket.get(f"{name}/secret")
        with refused("NoSuchKey"):
            bucket.copy_object(Key="copy", CopySource=f"data/{name}/secret")
        with refused("KeyConflict"):
            bucket.put(f"{name}/secret", b"changed")
        bucket.delete_object(Key=f"{name}/secret")
    assert bucket.keys() == []
    assert (os.listdir(outside), secret.read_text()) == (["secret"], "secret")

    everything = Bucket(bucket.gateway, cluster.account(uid=0, root="/"), create=False).s3
    (outside / "state").symlink_to("/.dfs-gateway")
    with refused("AccessDenied"):
        everything.get_object(Bucket=outside.name, Key=f"state/keys/{bucket.account.key}")
    assert [entry["Key"] for entry in everything.list_objects_v2(Bucket=outside.name)["Contents"]] == ["secret"]


def test_presigned_url_lasts_at_most_seven_days(bucket):
    bucket.put("key", b"data")
    urls = [bucket.s3.generate_presigned_url("get_object", {"Bucket": "data", "Key": "key"}, 604800 + more) for more in (0, 1)]
    longest, longer = map(requests.get, urls)
    assert (longest.content, longer.status_code) == (b"data", 400) and re.search("604800|7 days", longer.text)


def test_key_and_xml_limits(bucket):
    longest = "/".join(["k" * 204] * 5)
    for key in ["k" * 255, longest]:
        bucket.put(key)
        with refused("KeyTooLongError"):
            bucket.put(key + "k")
    assert bucket.keys() == [longest, "k" * 255]
    xml = b"<Delete><Object><Key>%s</Key></Object></Delete>" % longest.encode()
    assert bucket.raw("POST", "/data?delete", xml.ljust(4 * MIB + 1)).code == "MaxMessageLengthExceeded"
    assert bucket.raw("POST", "/data?delete", xml, {"Content-MD5": b64(bytes(16))}).code == "BadDigest"
    assert bucket.raw("POST", "/data?delete", xml, payload=EMPTY_SHA256).code == "XAmzContentSHA256Mismatch"
    assert bucket.raw("POST", "/data?delete", xml[:-1]).code == "MalformedXML"
    assert len(bucket.keys()) == 2
    assert bucket.raw("POST", "/data?delete", xml.ljust(4 * MIB)).status == 200
    assert bucket.keys() == ["k" * 255]


def test_a_wrong_payload_is_never_published(bucket):
    bucket.put("key", b"old")
    for body in [b"new", bytes(2 * MIB)]:
        assert bucket.raw("PUT", "/data/key", body, payload=EMPTY_SHA256).code == "XAmzContentSHA256Mismatch"
    assert bucket.raw("PUT", "/data/key", payload="0" * 64).code == "XAmzContentSHA256Mismatch"
    assert put_signed_chunks(bucket, [b"NEW", b""], 2).code == "IncompleteBody"
    assert put_signed_chunks(bucket, [b"NEW", b""], 4).code == "IncompleteBody"
    assert put_signed_chunks(bucket, [b"NEW"], 3).code == "IncompleteBody"
    assert put_signed_chunks(bucket, [b"NEW", b""], 3, lambda body: body.replace(b"NEW", b"BAD")).code == (
        "SignatureDoesNotMatch"
    )
    assert put_signed_chunks(bucket, [bytes(4 * MIB + 1), b""], 4 * MIB + 1).code == "InvalidRequest"
    headers = {"x-amz-trailer": "x-amz-checksum-crc32", "x-amz-decoded-content-length": "3"}
    assert bucket.raw("PUT", "/data/key", b"3\r\nnew\r\n0\r\n\r\n", headers, UNSIGNED_CHUNKS).code == "InvalidRequest"
    assert bucket.get("key") == b"old"
    data = random.randbytes(4 * MIB)
    assert put_signed_chunks(bucket, [data, b"end", b""], 4 * MIB + 3).status == 200
    assert bucket.get("key") == data + b"end"


def test_an_interrupted_upload_leaves_the_old_object(cluster, account):
    gateway = cluster.gateway()
    bucket = Bucket(gateway, account)
    bucket.put("key", b"old")
    completion = bucket.upload("parts", [b"a part"])

    def begin(key):
        connection = bucket.start(bucket.sign("PUT", f"/data/{key}"), 64 * MIB)
        # More than the sockets can buffer, so the gateway has begun to write.
        connection.send(bytes(16 * MIB))
        return connection

    begin("key").close()
    connections = [begin("key"), begin("new/key")]
    assert (bucket.get("key"), os.listdir(bucket.dir)) == (b"old", ["key"])
    bucket.put("acknowledged", b"kept")
    gateway.kill()
    for connection in connections:
        connection.close()
    gateway.start()
    bucket = Bucket(gateway, account, create=False)
    assert sorted(os.listdir(bucket.dir)) == ["acknowledged", "key"]
    assert (bucket.get("key"), bucket.get("acknowledged")) == (b"old", b"kept")
    bucket.complete_multipart_upload(**completion)
    assert bucket.get("parts") == b"a part"
    gateway.stop()


def test_a_quota_refuses_objects_and_parts(bucket, cluster):
    bucket.put("key", b"old")
    cluster.dfs("quota", "set", bucket.dir, "--bytes", "1M")
    with refused("QuotaExceeded", 403):
        bucket.put("key", bytes(3 * MIB))
    with refused("QuotaExceeded", 403):
        bucket.upload("key", [bytes(MIB * 3 // 4)] * 2)
    assert bucket.get("key") == b"old"


@pytest.fixture(scope="module")
def configured_gateway(cluster):
    options = ["--max-file-size", "96MiB", "--max-requests", "2", "--s3-domain", "s3.test", "--cache-size", "16MiB"]
    gateway = cluster.gateway(*options)
    yield gateway
    gateway.stop()


def test_the_largest_upload_streams_even_as_one_chunk(configured_gateway, account):
    def peak():
        status = Path(f"/proc/{configured_gateway.process.pid}/status").read_text()
        return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) * 1024

    bucket, data = Bucket(configured_gateway, account), bytes(96 * MIB)
    before = peak()
    headers = {"x-amz-trailer": "x-amz-checksum-crc32", "x-amz-decoded-content-length": str(len(data))}
    body = b"%x\r\n%s\r\n0\r\nx-amz-checksum-crc32:%s\r\n\r\n" % (len(data), data, b64(digest("CRC32", data)).encode())
    assert bucket.raw("PUT", "/data/key", body, headers, UNSIGNED_CHUNKS).status == 200
    assert peak() - before < 64 * MIB
    assert reply_of(bucket.start(bucket.sign("PUT", "/data/key"), len(data) + 1)).code == "EntityTooLarge"
    os.truncate(bucket.dir / "key", len(data) + 1)
    with refused("EntityTooLarge"):
        bucket.copy_object(Key="copy", CopySource="data/key")


def test_too_many_requests_are_told_to_slow_down(configured_gateway, account):
    bucket = Bucket(configured_gateway, account)
    held = [bucket.start(bucket.sign("PUT", f"/data/{key}", {"Expect": "100-continue"}), 1) for key in "ab"]
    for connection in held:
        assert connection.sock.recv(100).startswith(b"HTTP/1.1 100")
    reply = bucket.raw("GET", "/data")
    assert (reply.status, reply.code, reply.headers["Retry-After"]) == (503, "SlowDown", "1")
    for connection in held:
        connection.close()
    until("the requests have ended", lambda: bucket.raw("GET", "/data").status == 200)
    assert bucket.keys() == []


def test_virtual_hosted_style(configured_gateway, account):
    bucket = Bucket(configured_gateway, account)
    assert bucket.raw("PUT", "/dir/key", b"data", {"Host": "data.s3.test:9000"}).status == 200
    assert b"<Key>dir/key</Key>" in bucket.raw("GET", "/", headers={"Host": "data.s3.test"}).body
    for host in ["s3.test:9000", "localhost:9000"]:
        assert bucket.raw("GET", "/data/dir/key", headers={"Host": host}).body == b"data"
