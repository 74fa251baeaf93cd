"""Buckets and objects through boto3, and their agreement with the mount."""

import datetime
import hashlib
import io
import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from botocore.exceptions import ClientError
from s3_support import ALGORITHMS, MIB, Bucket, b64, digest, etag, refused


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def test_buckets_are_the_directories_of_the_root(bucket, cluster):
    s3, home = bucket.s3, bucket.account.home
    for name in ["from-mount", "Not_A_Bucket"]:
        (home / name).mkdir()
    (home / "a-file").touch()
    assert [found["Name"] for found in s3.list_buckets()["Buckets"]] == ["data", "from-mount"]
    pages = s3.get_paginator("list_buckets").paginate(PaginationConfig={"PageSize": 1})
    assert [[found["Name"] for found in page["Buckets"]] for page in pages] == [["data"], ["from-mount"]]
    assert bucket.dir.stat().st_uid == bucket.account.uid
    assert bucket.head_bucket()["BucketRegion"] == "us-east-1"
    assert bucket.get_bucket_location()["LocationConstraint"] is None
    bucket.create_bucket()
    with refused("BucketAlreadyOwnedByYou"):
        Bucket(bucket.gateway, bucket.account, region="eu-west-1")
    with refused("BucketAlreadyExists"):
        s3.create_bucket(Bucket="from-mount")
    with refused("BucketAlreadyExists"):
        s3.create_bucket(Bucket="a-file")
    with refused("InvalidBucketName"):
        s3.create_bucket(Bucket="Not_A_Bucket")
    bucket.put("a/b/c")
    with refused("BucketNotEmpty"):
        bucket.delete_bucket()
    (bucket.dir / "a/b/c").unlink()
    cluster.dfs("snapshot", "create", bucket.dir, "kept")
    with pytest.raises(ClientError, match=r"BucketNotEmpty.*snapshots"):
        bucket.delete_bucket()
    cluster.dfs("snapshot", "delete", bucket.dir, "kept")
    bucket.delete_bucket()
    with refused("404"):
        bucket.head_bucket()
    for call in [
        bucket.delete_bucket,
        bucket.keys,
        bucket.list_multipart_uploads,
        lambda: bucket.keys(Prefix="a/"),
        lambda: bucket.get("key"),
        lambda: bucket.put("key"),
        lambda: bucket.put("a/key"),
        lambda: bucket.put("a/"),
        lambda: bucket.delete_object(Key="key"),
        lambda: bucket.create_multipart_upload(Key="key"),
        lambda: s3.put_object(Bucket="a-file", Key="key"),
    ]:
        with refused("NoSuchBucket", 404):
            call()
    assert not bucket.dir.exists()


def test_objects_and_files_agree_in_both_directions(bucket):
    for size in [0, 1, MIB - 1, MIB, MIB + 1, 3 * MIB + 5]:
        data = random.randbytes(size)
        assert bucket.put("dir/object", data)["ETag"] == etag(data)
        assert (bucket.dir / "dir/object").read_bytes() == data
        assert bucket.get("dir/object") == data
        (bucket.dir / "file").write_bytes(data)
        assert bucket.get("file") == data
    status = (bucket.dir / "dir/object").stat()
    assert (status.st_uid, status.st_mode & 0o777) == (bucket.account.uid, 0o644)

    stored = bucket.put("notes.txt", b"one", Metadata={"mtime": "1"}, ContentType="a/b")["ETag"]
    (bucket.dir / "notes.txt").rename(bucket.dir / "moved.txt")
    assert bucket.head_object(Key="moved.txt")["ETag"] == stored
    with (bucket.dir / "moved.txt").open("r+b", buffering=0) as file:
        file.write(b"two")
        assert bucket.get("moved.txt") == b"two"
    head = bucket.head_object(Key="moved.txt", ChecksumMode="ENABLED")
    assert head["ETag"].endswith('-1"')
    assert (head["Metadata"], head["ContentType"], head.get("ChecksumCRC32")) == ({"mtime": "1"}, "a/b", None)
    assert bucket.list_objects_v2(Prefix="moved")["Contents"][0]["ETag"] == head["ETag"]
    bucket.delete_object(Key="moved.txt")
    assert not (bucket.dir / "moved.txt").exists()
    (bucket.dir / "file").unlink()
    with refused("NoSuchKey", 404):
        bucket.get("file")


def test_a_connection_stays_usable_after_a_response_without_100_continue(bucket):
    bucket.put("empty", io.BytesIO())
    assert bucket.put("key", io.BytesIO(b"one"))["ETag"] == etag(b"one")
    with refused("KeyConflict"):
        bucket.put("key/below", io.BytesIO(b"data"))
    assert bucket.put("key", io.BytesIO(b"two"))["ETag"] == etag(b"two")


def test_odd_files_are_served(bucket):
    for name, mtime in [("past", -(10**9)), ("future", 10**12)]:
        bucket.put(name, b"data")
        os.utime(bucket.dir / name, (0, mtime))
        os.setxattr(bucket.dir / name, "user.dfs.s3", b"\x01\x00\xff\xff")
        assert bucket.get(name) == b"data"
    assert [entry["LastModified"].year for entry in bucket.list_objects_v2()["Contents"]][1:] == [1970]
    os.mkfifo(bucket.dir / "fifo")
    with refused("NoSuchKey"):
        bucket.get("fifo")


def test_headers_and_metadata_are_stored_and_can_be_overridden(bucket):
    headers = {
        "ContentType": "image/png",
        "ContentEncoding": "br",
        "ContentDisposition": 'inline; filename="a.png"',
        "ContentLanguage": "de",
        "CacheControl": "max-age=5",
        "Metadata": {"colour": "dark blue", "empty": ""},
    }
    bucket.put("key", b"data", Expires=datetime.datetime(2031, 1, 2, tzinfo=datetime.UTC), **headers)
    for reply in [bucket.head_object(Key="key"), bucket.get_object(Key="key")]:
        assert {name: reply[name] for name in headers} == headers
        assert (reply["ExpiresString"], reply["ContentLength"]) == ("Thu, 02 Jan 2031 00:00:00 GMT", 4)
    for read in [bucket.head_object, bucket.get_object]:
        reply = read(Key="key", ResponseContentType="text/plain", ResponseCacheControl="no-store")
        assert (reply["ContentType"], reply["CacheControl"]) == ("text/plain", "no-store")
    bucket.put("key", Metadata={"k": "v" * 2047})
    with refused("MetadataTooLarge"):
        bucket.put("key", Metadata={"k": "v" * 2048})
    bucket.put("key", CacheControl="v" * 4096)
    with refused("MetadataTooLarge"):
        bucket.put("key", CacheControl="v" * 4097)


def test_content_is_never_active(bucket):
    (bucket.dir / "page.html").write_text("<script></script>")
    bucket.put("image", ContentType="image/svg+xml", ContentDisposition="inline; filename=a.svg")
    bucket.put("plain", ContentType="text/plain")
    override = {"ResponseContentType": "text/plain, TEXT/HTML", "ResponseContentDisposition": "inline"}
    for key, parameters, disposition in [
        ("page.html", {}, "attachment"),
        ("image", {}, "attachment; filename=a.svg"),
        ("plain", override, "attachment"),
        ("plain", {}, None),
    ]:
        headers = bucket.get_object(Key=key, **parameters)["ResponseMetadata"]["HTTPHeaders"]
        assert headers.get("content-disposition") == disposition
        assert (headers["content-security-policy"], headers["x-content-type-options"]) == ("sandbox", "nosniff")


def test_ranges_and_read_conditions(bucket):
    data = random.randbytes(2 * MIB + 10)
    tag = bucket.put("key", data)["ETag"]
    size = len(data)
    for text, start, end in [
        ("0-0", 0, 1),
        (f"{MIB - 1}-{2 * MIB}", MIB - 1, 2 * MIB + 1),
        (f"{size - 1}-", size - 1, size),
        (f"5-{size + 9}", 5, size),
        ("-7", size - 7, size),
        (f"-{size + 1}", 0, size),
    ]:
        assert bucket.get("key", Range=f"bytes={text}") == data[start:end]
        head = bucket.head_object(Key="key", Range=f"bytes={text}")
        assert (head["ContentRange"], head["ContentLength"]) == (f"bytes {start}-{end - 1}/{size}", end - start)
        assert head["ResponseMetadata"]["HTTPStatusCode"] == 206
    with refused("InvalidRange", 416):
        bucket.get("key", Range=f"bytes={size}-")
    assert bucket.get("key", PartNumber=1) == data
    with refused("InvalidPartNumber", 416):
        bucket.get("key", PartNumber=2)
    for current, length in [(tag, 1), ('"other"', size)]:
        assert len(bucket.raw("GET", "/data/key", headers={"Range": "bytes=0-0", "If-Range": current}).body) == length

    modified = bucket.head_object(Key="key")["LastModified"]
    earlier = modified - datetime.timedelta(seconds=1)
    for passing in [
        {"IfMatch": f'"other", {tag}', "IfUnmodifiedSince": earlier},
        {"IfNoneMatch": '"other"', "IfModifiedSince": modified},
        {"IfModifiedSince": earlier, "IfUnmodifiedSince": modified},
    ]:
        assert bucket.get("key", Range="bytes=0-3", **passing) == data[:4]
    for failing in [{"IfMatch": '"other"'}, {"IfUnmodifiedSince": earlier}]:
        with refused("PreconditionFailed", 412):
            bucket.get("key", **failing)
    for unchanged in [{"IfNoneMatch": tag}, {"IfNoneMatch": f"W/{tag}"}, {"IfModifiedSince": modified}]:
        with refused("304"):
            bucket.get("key", **unchanged)


def test_checksums_are_verified_and_returned(bucket):
    data = random.randbytes(1000)
    for algorithm in ALGORITHMS:
        field, header = f"Checksum{algorithm}", f"x-amz-checksum-{algorithm.lower()}"
        right, wrong = b64(digest(algorithm, data)), b64(digest(algorithm, b"other"))

        def trailing(value, header=header):
            headers = {"x-amz-trailer": header, "x-amz-decoded-content-length": "1000", "Content-Encoding": "aws-chunked"}
            body = b"3e8\r\n%s\r\n0\r\n%s:%s\r\n\r\n" % (data, header.encode(), value.encode())
            return bucket.raw("PUT", "/data/trailer", body, headers, "STREAMING-UNSIGNED-PAYLOAD-TRAILER")

        with refused("BadDigest", 400):
            bucket.put("header", data, **{field: wrong})
        assert trailing(wrong).code == "BadDigest"
        assert bucket.keys() == []
        assert bucket.put("header", data, **{field: right})[field] == right
        assert trailing(right).headers[header] == right
        for key in ["header", "trailer"]:
            head = bucket.head_object(Key=key, ChecksumMode="ENABLED")
            assert (head[field], head["ChecksumType"], head.get("ContentEncoding")) == (right, "FULL_OBJECT", None)
            assert field not in bucket.head_object(Key=key)
            found = bucket.get_object_attributes(Key=key, ObjectAttributes=["Checksum", "ObjectSize"])
            assert (found["Checksum"][field], found["ObjectSize"], found.get("ETag")) == (right, 1000, None)
            assert bucket.get(key) == data
            bucket.delete_object(Key=key)
    bucket.put("md5", data, ContentMD5=b64(hashlib.md5(data).digest()))
    for code, value in [("BadDigest", b64(hashlib.md5(data).digest())), ("InvalidDigest", "short")]:
        with refused(code):
            bucket.put("md5", b"other", ContentMD5=value)
    assert bucket.get("md5") == data


def test_implicit_directories_are_pruned_and_markers_stay(bucket):
    bucket.put("a/b/c/one")
    bucket.put("a/b/", Metadata={"kind": "folder"})
    (bucket.dir / "plain").mkdir()
    assert bucket.keys() == ["a/b/", "a/b/c/one", "plain/"]
    assert bucket.head_object(Key="a/b/")["Metadata"] == {"kind": "folder"}
    assert bucket.get("plain/") == b""
    for key in ["a", "a/", "a/b", "a/b/c/one/"]:
        with refused("NoSuchKey"):
            bucket.get(key)
        bucket.delete_object(Key=key)
    bucket.delete_object(Key="a/b/c/one")
    assert (bucket.keys(), os.listdir(bucket.dir / "a/b")) == (["a/b/", "plain/"], [])
    bucket.put("a/b/two")
    bucket.delete_object(Key="a/b/")
    assert bucket.keys() == ["a/b/two", "plain/"]
    for key in ["a/b", "a/b/two/", "a/b/two/three"]:
        with refused("KeyConflict", 409):
            bucket.put(key)
    with refused("InvalidArgument"):
        bucket.put("full/", b"data")
    bucket.delete_object(Key="a/b/two")
    bucket.delete_object(Key="plain/")
    assert os.listdir(bucket.dir) == []

    bucket.put("x/y/z")
    (bucket.dir / "x/y/z").unlink()
    assert bucket.keys() == []
    bucket.put("x", b"a file now")
    assert bucket.get("x") == b"a file now"


def test_pruning_never_fails_or_loses_a_concurrent_put(bucket, second_gateway):
    clients = [bucket, Bucket(second_gateway, bucket.account, create=False)]

    def churn(number):
        client, key = clients[number % 2], f"a/b/c/{number}"
        for _ in range(15):
            client.put(key, key.encode())
            assert client.get(key) == key.encode()
            client.delete_object(Key=key)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(churn, range(4)))
    assert bucket.keys() == []
    bucket.delete_bucket()


def test_copy(bucket):
    data = random.randbytes(MIB + 1)
    tag = bucket.put("source ü+", data, Metadata={"k": "old"}, ContentType="a/b")["ETag"]
    source = {"Bucket": "data", "Key": "source ü+"}
    assert bucket.copy_object(Key="x/copy", CopySource=source, CopySourceIfMatch=tag)["CopyObjectResult"]["ETag"] == tag
    copy = bucket.get_object(Key="x/copy")
    assert (copy["Body"].read(), copy["Metadata"], copy["ContentType"]) == (data, {"k": "old"}, "a/b")
    with refused("InvalidRequest"):
        bucket.copy_object(Key="source ü+", CopySource=source)
    bucket.copy_object(Key="source ü+", CopySource=source, MetadataDirective="REPLACE", Metadata={"k": "new"})
    assert bucket.head_object(Key="source ü+")["Metadata"] == {"k": "new"}
    for failing in [{"CopySourceIfMatch": '"x"'}, {"CopySourceIfNoneMatch": tag}, {"IfNoneMatch": "*"}, {"IfMatch": '"x"'}]:
        with refused("PreconditionFailed", 412):
            bucket.copy_object(Key="x/copy", CopySource=source, **failing)
    with refused("NoSuchKey"):
        bucket.copy_object(Key="x/copy", CopySource="data/missing")

    (bucket.dir / "file").write_bytes(b"from the mount")
    result = bucket.copy_object(Key="x/copy", CopySource="data/file", IfMatch=tag)["CopyObjectResult"]
    assert (result["ETag"], bucket.get("x/copy")) == (bucket.head_object(Key="x/copy")["ETag"], b"from the mount")
    result = bucket.copy_object(Key="summed", CopySource="data/file", ChecksumAlgorithm="SHA256")["CopyObjectResult"]
    assert result["ChecksumSHA256"] == b64(digest("SHA256", b"from the mount"))
    bucket.put("marker/")
    bucket.copy_object(Key="other/", CopySource="data/marker/")
    assert (bucket.dir / "other").is_dir()


def test_batch_delete(bucket):
    for key in ["a/1", "a/2", "a/", "b <&>", "kept"]:
        bucket.put(key)
    (bucket.dir / "roots").mkdir()
    (bucket.dir / "roots/file").touch()
    objects = [{"Key": key} for key in ["a/", "a/1", "a/2", "b <&>", "missing", "roots/file"]]
    reply = bucket.delete_objects(Delete={"Objects": [*objects, {"Key": "kept", "ETag": etag(b"other")}]})
    assert reply["Deleted"] == objects[:5]
    assert [(error["Key"], error["Code"]) for error in reply["Errors"]] == [
        ("roots/file", "AccessDenied"),
        ("kept", "PreconditionFailed"),
    ]
    assert sorted(os.listdir(bucket.dir)) == ["kept", "roots"]
    many = [{"Key": str(number)} for number in range(1001)]
    assert "Deleted" not in bucket.delete_objects(Delete={"Objects": many[:1000], "Quiet": True})
    with refused("MalformedXML"):
        bucket.delete_objects(Delete={"Objects": many})


def test_a_key_that_xml_cannot_hold_breaks_no_response(bucket):
    key = "control\x01"
    bucket.complete_multipart_upload(**bucket.upload(key, [b"data"]))
    assert bucket.keys() == [key]
    with refused("KeyConflict"):
        bucket.put(f"{key}/below")
    assert bucket.delete_objects(Delete={"Objects": [{"Key": key}]})["Deleted"] == [{"Key": "control%01"}]
    assert bucket.keys() == []


def test_one_of_32_conditional_puts_through_two_gateways_wins(bucket, second_gateway):
    clients = [bucket, Bucket(second_gateway, bucket.account, create=False)]

    def race(name, **condition):
        def attempt(number):
            body = f"{name} {number}".encode()
            try:
                clients[number % 2].put("locks/lock", body, **condition)
            except ClientError as error:
                assert error.response["Error"]["Code"] == "PreconditionFailed"
                return None
            return body

        with ThreadPoolExecutor(32) as pool:
            (winner,) = filter(None, pool.map(attempt, range(32)))
        assert [client.get("locks/lock") for client in clients] == [winner, winner]
        return winner

    with refused("NoSuchKey"):
        bucket.put("locks/lock", IfMatch='"any"')
    race("replace", IfMatch=etag(race("create", IfNoneMatch="*")))


def test_presigned_urls(bucket):
    def presign(operation, seconds=60, **parameters):
        parameters = {"Bucket": "data", "Key": "a b+ü", **parameters}
        return bucket.s3.generate_presigned_url(operation, parameters, ExpiresIn=seconds)

    assert requests.put(presign("put_object"), data=b"data").status_code == 200
    assert requests.get(presign("get_object", 7 * 86400)).content == b"data"
    assert "AuthorizationQueryParametersError" in requests.get(presign("get_object", 7 * 86400 + 1)).text
    assert all("expired" in requests.get(presign("get_object", seconds)).text for seconds in (0, -1))
    assert requests.delete(presign("get_object")).status_code == 403
    bucket.put("secret", b"secret")
    reply = requests.put(presign("put_object"), headers={"x-amz-copy-source": "data/secret"})
    assert (reply.status_code, bucket.get("a b+ü")) == (403, b"data")
    default = bucket.gateway.s3(bucket.account, signature_version=None)
    reply = requests.get(default.generate_presigned_url("get_object", {"Bucket": "data", "Key": "secret"}))
    assert reply.content == b"secret"
