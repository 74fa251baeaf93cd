"""Signature version 2, region names, scoped keys, and what other servers' clients send."""

import base64
import dataclasses
import email.utils
import hashlib
import hmac
import io
import json
import random
import time

import botocore.auth
import pytest
import requests
from botocore.awsrequest import AWSRequest
from s3_support import MIB, Bucket, b64, digest, put_signed_chunks, refused


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def test_version_2_in_headers_and_urls(gateway, account):
    bucket = Bucket(gateway, account, signature_version="s3")
    bucket.put("a b+ü", b"data", ContentType="a/b", Metadata={"k": "v"})
    bucket.complete_multipart_upload(**bucket.upload("parts", [b"part"]))
    bucket.put_object_tagging(Key="parts", Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
    assert (bucket.keys(), bucket.get("a b+ü")) == (["a b+ü", "parts"], b"data")

    def url(operation, seconds=60, **parameters):
        return bucket.s3.generate_presigned_url(operation, {"Bucket": "data", **parameters}, seconds)

    reply = requests.get(url("get_object", Key="a b+ü", ResponseContentDisposition='attachment; filename="a b"'))
    assert (reply.content, reply.headers["Content-Disposition"]) == (b"data", 'attachment; filename="a b"')
    for listing in ["list_objects", "list_objects_v2", "list_object_versions", "list_multipart_uploads"]:
        assert "must name an object" in requests.get(url(listing, Prefix="a")).text
    week = 7 * 86400
    assert [requests.get(url("get_object", it, Key="parts")).status_code for it in (-1, week, week + 60)] == [403, 200, 403]
    for suffix in ["&attributes", "&retention", f"&Expires={2 * 10**9}"]:
        assert requests.get(url("get_object", Key="parts") + suffix).status_code in (400, 403), suffix
    upload = {"Key": "parts", "UploadId": bucket.create_multipart_upload(Key="parts")["UploadId"]}
    assert requests.put(url("upload_part", PartNumber=1, **upload), b"part").status_code == 200
    put = url("put_object", Key="new", ContentType="a/b", Metadata={"k": "v"})
    assert "AWSAccessKeyId" in put
    assert requests.put(put, b"new", headers={"Content-Type": "a/b"}).status_code == 200
    assert bucket.head_object(Key="new")["Metadata"] == {"k": "v"}
    # The holder of the URL can add nothing to what was signed.
    for suffix, headers, status in [
        ("", {"x-amz-copy-source": "data/parts"}, 403),
        ("&x-amz-copy-source=data/parts", {}, 403),
        ("", {"Content-Type": "text/html"}, 403),
        ("&tagging", {}, 403),
        ("&tagging&tagging", {}, 400),
        ("&X-Amz-Signature=0", {}, 400),
    ]:
        assert requests.put(put + suffix, b"", headers=headers).status_code == status, (suffix, headers)
    assert requests.delete(url("delete_bucket") + "&publicAccessBlock").status_code == 400
    assert bucket.get("new") == b"new"
    with refused("SignatureDoesNotMatch"):
        Bucket(gateway, dataclasses.replace(account, secret="wrong"), create=False, signature_version="s3").keys()


def test_version_2_needs_a_recent_date(bucket):
    signer = botocore.auth.HmacV1Auth(bucket.signer.credentials)
    for minutes, code in [(-16, "RequestTimeTooSkewed"), (-14, None), (14, None), (16, "RequestTimeTooSkewed"), (None, "AccessDenied")]:
        date = "never" if minutes is None else "Mon" + email.utils.formatdate(time.time() + 60 * minutes)[3:]
        signer._get_date = lambda date=date: date
        request = AWSRequest("GET", f"{bucket.gateway.s3_url}/data")
        signer.add_auth(request)
        assert bucket.send(request).code == code
    # As s3cmd writes it.
    date, secret = time.strftime("%a, %d %b %Y %H:%M:%S +0000", time.gmtime()), signer.credentials.secret_key.encode()
    for key, code in [(secret, None), (b"wrong", "SignatureDoesNotMatch")]:
        mac = base64.b64encode(hmac.digest(key, f"GET\n\n\n\nx-amz-date:{date}\n/data/".encode(), "sha1")).decode()
        headers = {"x-amz-date": date, "Authorization": f"AWS {signer.credentials.access_key}:{mac}"}
        assert bucket.send(AWSRequest("GET", f"{bucket.gateway.s3_url}/data/", headers=headers)).code == code
    # s3s would skip the first value, and verify the second.
    signature = request.headers["Authorization"]
    request.headers.replace_header("Authorization", "\xff")
    assert bucket.send(request, unsigned={"Authorization": signature}).code == "InvalidArgument"


def test_version_2_can_be_refused(cluster, account):
    gateway = cluster.gateway("--s3-refuse-signature-v2")
    Bucket(gateway, account).put("key")
    old = Bucket(gateway, account, create=False, signature_version="s3")
    with refused("InvalidRequest"):
        old.get("key")
    form = old.s3.generate_presigned_post("data", "key")
    for reply in [
        requests.get(old.s3.generate_presigned_url("get_object", {"Bucket": "data", "Key": "key"})),
        requests.post(form["url"], data=form["fields"], files={"file": b"new"}),
    ]:
        assert (reply.status_code, "signature version 2" in reply.text) == (400, True)
    gateway.stop()


@pytest.mark.parametrize("region", ["auto", "US", "Home-Lab"])
def test_any_region(gateway, account, region):
    bucket, key = Bucket(gateway, account, region=region), "a b+ü/(x)~"
    bucket.put(key, b"data", Metadata={"k": "two  spaces"})
    assert (bucket.keys(Prefix="a b+"), bucket.head_bucket()["BucketRegion"]) == ([key], region)
    url = bucket.s3.generate_presigned_url("get_object", {"Bucket": "data", "Key": key, "ResponseContentType": "a/b; c=d"})
    assert requests.get(url).content == b"data"
    assert requests.get(url.replace("Expires=3600", "Expires=3601")).status_code == 403
    assert requests.delete(url).status_code == 403
    assert requests.get(bucket.s3.generate_presigned_url("list_objects", {"Bucket": "data"}, 0)).status_code == 403
    assert bucket.raw("PUT", "/data/key", b"new", payload="0" * 64).code == "XAmzContentSHA256Mismatch"
    with refused("SignatureDoesNotMatch"):
        Bucket(gateway, dataclasses.replace(account, secret="wrong"), create=False, region=region).keys()

    data = random.randbytes(4 * MIB)
    for trailer in [None, b64(digest("CRC32", data + b"end"))]:
        assert put_signed_chunks(bucket, [data, b"end", b""], 4 * MIB + 3, trailer=trailer).status == 200
    for change, trailer, code in [
        (lambda body: body.replace(b"NEW", b"BAD"), None, "SignatureDoesNotMatch"),
        (lambda body: body.replace(b"AAAAAA==", b64(digest("CRC32", b"NEW")).encode()), "AAAAAA==", "SignatureDoesNotMatch"),
        (lambda body: body, "AAAAAA==", "BadDigest"),
        (lambda body: body[:90], None, "IncompleteBody"),
    ]:
        assert put_signed_chunks(bucket, [b"NEW", b""], 3, change, trailer).code == code
    assert put_signed_chunks(bucket, [data + b"x", b""], 4 * MIB + 1).code == "InvalidRequest"
    assert bucket.get("key") == data + b"end"


def test_a_read_only_key_changes_nothing(bucket, cluster):
    bucket.put("key", b"old")
    upload = bucket.upload("parts", [b"part"])
    reader = Bucket(bucket.gateway, cluster.key(bucket.account, "--read-only"), create=False)
    assert (reader.keys(), reader.get("key"), reader.get_object_tagging(Key="key")["TagSet"]) == (["key"], b"old", [])
    for call in [
        lambda: reader.put("key", b"new"),
        lambda: reader.copy_object(Key="copy", CopySource="data/key"),
        lambda: reader.delete_object(Key="key"),
        lambda: reader.delete_objects(Delete={"Objects": [{"Key": "key"}]}),
        lambda: reader.delete_object_tagging(Key="key"),
        lambda: reader.complete_multipart_upload(**upload),
        lambda: reader.s3.create_bucket(Bucket="other"),
        reader.delete_bucket_cors,
    ]:
        with refused("AccessDenied", 403):
            call()
    form = reader.s3.generate_presigned_post("data", "key")
    assert requests.post(form["url"], data=form["fields"], files={"file": b"new"}).status_code == 403
    assert (bucket.keys(), bucket.get("key")) == (["key"], b"old")
    # A gateway of 0.3.0 refuses this version. It would ignore the scope.
    versions = [json.loads((cluster.mount / ".dfs-gateway/keys" / it.account.key).read_text())["version"] for it in (bucket, reader)]
    # Sealed records have version 3.
    assert versions in ([1, 2], [3, 3])


def test_a_key_for_one_bucket_reaches_no_other(gateway, account, cluster):
    limited = Bucket(gateway, cluster.key(account, "--bucket", "data"))
    full = gateway.s3(account)
    full.create_bucket(Bucket="other")
    full.put_object(Bucket="other", Key="secret", Body=b"secret")
    limited.put("dir/key", b"data")
    limited.copy_object(Key="copy", CopySource="data/dir/key")
    limited.complete_multipart_upload(**limited.upload("parts", [b"part"]))
    limited.delete_objects(Delete={"Objects": [{"Key": "parts"}]})
    for name, target in {"up": "../other", "absolute": "/other", "file": "../other/secret", "dir/inside": "../copy"}.items():
        (limited.dir / name).symlink_to(target)
    assert (limited.keys(), limited.get("dir/inside")) == (["copy", "dir/inside", "dir/key"], b"data")
    assert [found["Name"] for found in limited.s3.list_buckets()["Buckets"]] == ["data"]
    upload = {"Key": "parts", "UploadId": limited.create_multipart_upload(Key="parts")["UploadId"], "PartNumber": 1}
    for call in [
        lambda: limited.s3.get_object(Bucket="other", Key="secret"),
        lambda: limited.s3.list_objects_v2(Bucket="other"),
        lambda: limited.s3.create_bucket(Bucket="third"),
        lambda: limited.copy_object(Key="stolen", CopySource="other/secret"),
        lambda: limited.upload_part_copy(**upload, CopySource="other/secret"),
        *[lambda key=key: limited.get(key) for key in ["up/secret", "absolute/secret", "file"]],
        *[lambda key=key: limited.put(key, b"changed") for key in ["up/secret", "up/new/key", "file"]],
        lambda: limited.delete_object(Key="up/secret"),
        lambda: limited.put_bucket_tagging(Tagging={"TagSet": []}),
        limited.delete_bucket,
    ]:
        with refused("AccessDenied", 403):
            call()
    assert full.get_object(Bucket="data", Key="up/secret")["Body"].read() == b"secret"
    listed = json.loads(cluster.dfs("--json", "key", "list", account.name).stdout)
    assert {(key["read_only"], key["bucket"]) for key in listed} == {(False, None), (False, "data")}
    assert "bucket's name" in cluster.dfs("key", "create", account.name, "--bucket", "a/b", check=False).stderr


def test_harmless_parameters_and_headers_are_ignored(bucket):
    headers = {"x-amz-from-the-future": "1", "x-minio-extract": "false", "x-amz-storage-class": "STANDARD_IA"}
    assert bucket.raw("PUT", "/data/key?timeout=30", b"data", {**headers, "Content-Encoding": "gzip, aws-chunked"}).status == 200
    assert b"<Key>key</Key>" in bucket.raw("GET", "/data?allow-unordered=true&list-type=2&metadata=true").body
    reply = bucket.raw("GET", "/data/key?1700000000=", headers=headers)
    assert (reply.body, reply.headers["Content-Encoding"]) == (b"data", "gzip")
    assert bucket.get("key", ExpectedBucketOwner=bucket.account.name) == b"data"
    with refused("AccessDenied"):
        bucket.get("key", ExpectedBucketOwner="123456789012")


def test_a_plus_in_a_copy_source_is_a_space(bucket):
    for key in ["a b", "a+b"]:
        bucket.put(key, key.encode())
    for source, data in [("a+b", b"a b"), ("a%20b", b"a b"), ("a%2Bb", b"a+b"), ("a+b?versionId=null", b"a b")]:
        assert bucket.raw("PUT", "/data/copy", headers={"x-amz-copy-source": f"/data/{source}"}).status == 200
        assert bucket.get("copy") == data


def test_replies_have_request_ids_and_the_codes_of_s3(bucket):
    replies = [bucket.raw("GET", "/data"), bucket.raw("GET", "/data/missing"), bucket.raw("GET", "/A")]
    ids = [reply.headers["x-amz-request-id"] for reply in replies]
    assert len(set(ids)) == 3
    assert all(f"<RequestId>{ids[at]}</RequestId>".encode() in replies[at].body for at in (1, 2))
    for code, arguments in [("BadDigest", {"ChecksumSHA256": "?"}), ("InvalidDigest", {"ContentMD5": ""})]:
        with refused(code, 400):
            bucket.put("key", io.BytesIO(b"x"), **arguments)
    tagging = b"<Tagging><TagSet></TagSet></Tagging>"
    assert bucket.raw("PUT", "/data?tagging=", tagging, {"Content-MD5": b64(hashlib.md5().digest())}).code == "BadDigest"
    tag = bucket.put("key")["ETag"]
    assert bucket.get_object_attributes(Key="key", ObjectAttributes=["ETag"])["ETag"] == tag.strip('"')
    assert bucket.list_objects(Prefix="two w")["Prefix"] == "two w"


def test_settings_that_are_not_set(bucket):
    bucket.put("key")
    for name, code in {
        "get_bucket_cors": "NoSuchCORSConfiguration",
        "get_bucket_encryption": "ServerSideEncryptionConfigurationNotFoundError",
        "get_bucket_lifecycle_configuration": "NoSuchLifecycleConfiguration",
        "get_bucket_ownership_controls": "OwnershipControlsNotFoundError",
        "get_bucket_policy": "NoSuchBucketPolicy",
        "get_bucket_replication": "ReplicationConfigurationNotFoundError",
        "get_bucket_tagging": "NoSuchTagSet",
        "get_bucket_website": "NoSuchWebsiteConfiguration",
        "get_object_lock_configuration": "ObjectLockConfigurationNotFoundError",
        "get_public_access_block": "NoSuchPublicAccessBlockConfiguration",
    }.items():
        with refused(code, 404):
            getattr(bucket, name)()
        with refused("NoSuchBucket", 404):
            getattr(bucket.s3, name)(Bucket="missing")
    for name in ["versioning", "logging", "accelerate_configuration", "notification_configuration"]:
        assert list(getattr(bucket, f"get_bucket_{name}")()) == ["ResponseMetadata"]
    assert bucket.get_bucket_request_payment()["Payer"] == "BucketOwner"
    assert bucket.get_bucket_policy_status()["PolicyStatus"] == {"IsPublic": False}
    for acl in [bucket.get_bucket_acl(), bucket.get_object_acl(Key="key")]:
        assert [(grant["Grantee"]["ID"], grant["Permission"]) for grant in acl["Grants"]] == [(bucket.account.name, "FULL_CONTROL")]
    with refused("InvalidRequest"):
        bucket.get_object_retention(Key="key")


def test_every_key_is_the_version_null(bucket):
    keys = ["a b", "dir/", "dir/x", "z+"]
    for key in keys:
        bucket.put(key)
    pages = list(bucket.s3.get_paginator("list_object_versions").paginate(Bucket="data", PaginationConfig={"PageSize": 3}))
    versions = [version for page in pages for version in page["Versions"]]
    assert (len(pages), [(it["Key"], it["VersionId"], it["IsLatest"]) for it in versions]) == (2, [(key, "null", True) for key in keys])
    assert bucket.list_object_versions(Delimiter="/")["CommonPrefixes"] == [{"Prefix": "dir/"}]
    bucket.delete_objects(Delete={"Objects": [{"Key": it["Key"], "VersionId": it["VersionId"]} for it in versions]})
    bucket.delete_bucket()
