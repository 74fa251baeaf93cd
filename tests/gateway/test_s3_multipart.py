"""Multipart uploads."""

import hashlib
import os
import random
import xml.etree.ElementTree as ET
from concurrent.futures import ThreadPoolExecutor

import pytest
from s3_support import MIB, Bucket, b64, digest, etag, refused, reply_of

FIRST, SECOND, LAST = random.randbytes(5 * MIB), random.randbytes(5 * MIB + 1), b"the end"


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def multipart_etag(parts):
    md5s = b"".join(hashlib.md5(part).digest() for part in parts)
    return f'"{hashlib.md5(md5s).hexdigest()}-{len(parts)}"'


def test_another_gateway_completes_an_upload_and_repeats_its_answer(bucket, second_gateway):
    other, parts = Bucket(second_gateway, bucket.account, create=False), [FIRST, SECOND, LAST]
    completion = bucket.upload("dir/key", parts, ContentType="a/b", Metadata={"k": "v"})
    upload = {"Key": "dir/key", "UploadId": completion["UploadId"]}
    bucket.upload_part(**upload, PartNumber=10000, Body=b"replaced")
    other.upload_part(**upload, PartNumber=10000, Body=b"not used")
    assert os.listdir(bucket.dir) == []
    listed = other.s3.get_paginator("list_parts").paginate(Bucket="data", **upload, PaginationConfig={"PageSize": 3})
    assert [[(part["PartNumber"], part["ETag"]) for part in page["Parts"]] for page in listed] == [
        [(1, etag(FIRST)), (2, etag(SECOND)), (3, etag(LAST))],
        [(10000, etag(b"not used"))],
    ]

    def complete(client):
        return client.complete_multipart_upload(**completion, IfNoneMatch="*")["ETag"]

    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(complete, [other, other]), complete(bucket)] == [multipart_etag(parts)] * 3
    assert (bucket.dir / "dir/key").read_bytes() == b"".join(parts)
    assert "Uploads" not in bucket.list_multipart_uploads()
    for number, part in enumerate(parts, 1):
        reply = bucket.get_object(Key="dir/key", PartNumber=number)
        assert (reply["PartsCount"], reply["ContentType"], reply["Metadata"]) == (3, "a/b", {"k": "v"})
        assert reply["Body"].read() == part
    with refused("InvalidPartNumber"):
        bucket.get("dir/key", PartNumber=4)
    bucket.put("dir/key", b"newer")
    with refused("NoSuchUpload"):
        complete(bucket)


def test_a_refused_completion_can_be_corrected(bucket):
    old = bucket.put("key", b"old")["ETag"]
    completion = bucket.upload("key", [FIRST[:-1], FIRST, LAST])
    small, first, last = completion.pop("MultipartUpload")["Parts"]
    for code, parts, more in [
        ("EntityTooSmall", [small, last], {}),
        ("InvalidPartOrder", [last, first], {}),
        ("InvalidPartOrder", [first, first], {}),
        ("InvalidPart", [{**first, "ETag": old}], {}),
        ("InvalidPart", [{**first, "PartNumber": 4}], {}),
        ("InvalidPart", [{**first, "ChecksumCRC32": "AAAAAA=="}], {}),
        ("MalformedXML", [], {}),
        ("InvalidRequest", [last], {"MpuObjectSize": 1}),
        ("PreconditionFailed", [last], {"IfNoneMatch": "*"}),
        ("PreconditionFailed", [last], {"IfMatch": '"other"'}),
    ]:
        with refused(code):
            bucket.complete_multipart_upload(**completion, MultipartUpload={"Parts": parts}, **more)
    for number in [0, 10001]:
        with refused("InvalidArgument"):
            bucket.upload_part(**completion, PartNumber=number)
    assert bucket.get("key") == b"old"
    bucket.complete_multipart_upload(**completion, MultipartUpload={"Parts": [first, last]}, IfMatch=old)
    assert bucket.get("key") == FIRST + LAST


def test_composite_and_full_object_checksums(bucket):
    parts = [FIRST, LAST]
    composite = b64(digest("SHA256", b"".join(digest("SHA256", part) for part in parts))) + "-2"
    for algorithm, kind, value in [
        ("SHA256", "COMPOSITE", composite),
        ("CRC32", "FULL_OBJECT", b64(digest("CRC32", FIRST + LAST))),
    ]:
        field = f"Checksum{algorithm}"
        completion = bucket.upload("key", parts, ChecksumAlgorithm=algorithm, ChecksumType=kind)
        with refused("InvalidRequest"):
            bucket.upload_part(Key="key", UploadId=completion["UploadId"], PartNumber=3, ChecksumAlgorithm="SHA1")
        with refused("BadDigest"):
            bucket.complete_multipart_upload(**completion, **{field: b64(digest(algorithm, b""))})
        assert bucket.complete_multipart_upload(**completion, **{field: value})[field] == value
        reply = bucket.get_object(Key="key", ChecksumMode="ENABLED")
        assert (reply[field], reply["ChecksumType"], reply["Body"].read() == FIRST + LAST) == (value, kind, True)
    for algorithm, kind in [("SHA1", "FULL_OBJECT"), ("CRC64NVME", "COMPOSITE")]:
        with refused("InvalidRequest"):
            bucket.create_multipart_upload(Key="key", ChecksumAlgorithm=algorithm, ChecksumType=kind)


@pytest.mark.parametrize("algorithm, kind", [("SHA256", "COMPOSITE"), ("CRC32", "FULL_OBJECT"), (None, None)])
def test_parts_of_an_object_keep_their_sizes_and_checksums(bucket, algorithm, kind):
    parts, chosen = [FIRST, SECOND, LAST], {"ChecksumAlgorithm": algorithm, "ChecksumType": kind} if algorithm else {}
    bucket.complete_multipart_upload(**bucket.upload("key", parts, **chosen))
    sums = [{f"Checksum{algorithm}": b64(digest(algorithm, part))} if algorithm else {} for part in parts]
    described = [{"PartNumber": at + 1, "Size": len(part), **sums[at]} for at, part in enumerate(parts)]

    def page(key="key", **arguments):
        found = bucket.get_object_attributes(Key=key, ObjectAttributes=["ObjectParts"], **arguments)["ObjectParts"]
        assert found["TotalPartsCount"] == 3
        return found.get("Parts", []), found["IsTruncated"], found.get("NextPartNumberMarker")

    assert page() == (described, False, 3)
    assert page(MaxParts=2) == (described[:2], True, 2)
    assert page(MaxParts=2, PartNumberMarker=2) == (described[2:], False, 3)
    assert page(PartNumberMarker=3) == page(PartNumberMarker=2**31 - 1) == ([], False, None)
    for number, part in enumerate(parts, 1):
        reply = bucket.get_object(Key="key", PartNumber=number, ChecksumMode="ENABLED")
        expected = {**sums[number - 1], "ChecksumType": kind} if algorithm else {}
        assert {name: value for name, value in reply.items() if name.startswith("Checksum")} == expected
        assert reply["Body"].read() == part
    if algorithm:
        os.setxattr(bucket.dir / "key", "user.dfs.s3.parts.0", b"\x01damaged")
        assert page()[0] == [{"PartNumber": at + 1, "Size": len(part)} for at, part in enumerate(parts)]


def test_parts_are_found_across_the_attributes_that_describe_them(bucket):
    # 1,001 real parts would take 5 GB. This rewrites the description of an object to as many parts of one byte.
    bucket.complete_multipart_upload(**bucket.upload("key", [FIRST], ChecksumAlgorithm="CRC32"))
    path, thousand = bucket.dir / "key", b"\xe8\x07"
    record, completion = os.getxattr(path, "user.dfs.s3"), os.getxattr(path, "user.dfs.s3.parts.0")[1:9]
    one_part = b"\x01\x01\x01\x80\x80\xc0\x02"
    os.setxattr(path, "user.dfs.s3", record.replace(one_part + completion, b"\xe9\x07\x00" + completion))
    os.setxattr(path, "user.dfs.s3.parts.0", b"\x01" + completion + b"\x00" + thousand + b"\x01\x00" * 1000)
    os.setxattr(path, "user.dfs.s3.parts.1", b"\x01" + completion + thousand + b"\x01\x01\x00")
    assert [bucket.get("key", PartNumber=number) for number in (1000, 1001)] == [FIRST[999:1000], FIRST[1000:1001]]
    for marker, numbers, is_truncated in [(0, range(1, 1001), True), (998, range(999, 1002), False)]:
        found = bucket.get_object_attributes(Key="key", ObjectAttributes=["ObjectParts"], PartNumberMarker=marker)["ObjectParts"]
        assert ([part["PartNumber"] for part in found["Parts"]], found["IsTruncated"]) == (list(numbers), is_truncated)


def test_part_copy(bucket):
    (bucket.dir / "source").write_bytes(SECOND)
    upload = {"Key": "key", "UploadId": bucket.create_multipart_upload(Key="key", ChecksumAlgorithm="CRC32")["UploadId"]}
    listed = []
    for number, more in enumerate([{}, {"CopySourceRange": "bytes=3-9"}], 1):
        result = bucket.upload_part_copy(**upload, PartNumber=number, CopySource="data/source", **more)["CopyPartResult"]
        listed.append({"PartNumber": number, "ETag": result["ETag"], "ChecksumCRC32": result["ChecksumCRC32"]})
    malformed = dict.fromkeys(["bytes=5-", "bytes=-5", "bytes=5-4", "nonsense"], "InvalidArgument")
    for bad, code in {f"bytes=0-{len(SECOND)}": "InvalidRange", **malformed}.items():
        with refused(code):
            bucket.upload_part_copy(**upload, PartNumber=3, CopySource="data/source", CopySourceRange=bad)
    reply = bucket.complete_multipart_upload(**upload, MultipartUpload={"Parts": listed})
    assert reply["ETag"] == multipart_etag([SECOND, SECOND[3:10]])
    assert bucket.get("key") == SECOND + SECOND[3:10]


def test_uploads_are_listed_aborted_and_private(bucket, cluster):
    keys = ["z", "a/1", "b", "b", "a/2", "c/1"]
    uploads = [(key, bucket.create_multipart_upload(Key=key)["UploadId"]) for key in keys]
    paginator = bucket.s3.get_paginator("list_multipart_uploads")

    def listed(**arguments):
        found = paginator.paginate(Bucket="data", PaginationConfig={"PageSize": 1}, **arguments).build_full_result()
        prefixes = [entry["Prefix"] for entry in found.get("CommonPrefixes", [])]
        return [(entry["Key"], entry["UploadId"]) for entry in found.get("Uploads", [])], prefixes

    assert listed() == (sorted(uploads), [])
    assert listed(Prefix="a/") == ([uploads[1], uploads[4]], [])
    assert listed(Delimiter="/") == ([uploads[2], uploads[3], uploads[0]], ["a/", "c/"])

    stranger, upload_id = Bucket(bucket.gateway, cluster.account()), uploads[0][1]
    for client, key, given in [(stranger, "z", upload_id), (bucket, "b", upload_id), (bucket, "z", f"../s3/{upload_id}")]:
        with refused("NoSuchUpload", 404):
            client.abort_multipart_upload(Key=key, UploadId=given)
    in_flight = bucket.start(bucket.sign("PUT", f"/data/z?partNumber=1&uploadId={upload_id}"), 2)
    in_flight.send(b"1")
    bucket.abort_multipart_upload(Key="z", UploadId=upload_id)
    in_flight.send(b"2")
    assert reply_of(in_flight).code == "NoSuchUpload"
    assert listed() == (sorted(uploads[1:]), [])
    (bucket.dir / "roots").mkdir()
    with refused("AccessDenied"):
        bucket.create_multipart_upload(Key="roots/key")
    (bucket.dir / "roots").rmdir()
    bucket.delete_bucket()
    bucket.create_bucket()
    assert listed() == ([], [])


def opens(cluster, action):
    """Returns how many files the master opens for an action, or directories whose lease lets the gateway open them."""
    before = cluster.count("open", "lease_dir")
    action()
    return cluster.count("open", "lease_dir") - before


def test_a_listing_reads_only_the_uploads_of_its_page(bucket, cluster):
    other = Bucket(bucket.gateway, bucket.account, name="data2")
    for number in range(30):
        for each in bucket, other:
            each.create_multipart_upload(Key=f"left/{number}")
    for selection in {"Prefix": "none"}, {"Prefix": "left/29"}, {"MaxUploads": 1}, {"Delimiter": "/"}:
        assert opens(cluster, lambda selection=selection: bucket.list_multipart_uploads(**selection)) < 10, selection


def test_uploads_of_earlier_releases_are_listed_and_completed(bucket, cluster):
    other = Bucket(bucket.gateway, bucket.account, name="other")
    uploads = [each.upload(key, [LAST]) for each, key in [(bucket, "a"), (bucket, "b"), (bucket, "c/d"), (bucket, "e"), (other, "a")]]
    dirs = [next(cluster.mount.glob(f".dfs-gateway/uploads/*/s3/{upload['UploadId']}")) for upload in uploads]
    for at in 0, 3, 4:
        os.removexattr(dirs[at], "user.dfs.destination")
    # A gateway that is killed in a removal leaves this.
    (dirs[2] / "info").unlink()
    found = bucket.list_multipart_uploads(Delimiter="/")
    assert ([upload["Key"] for upload in found["Uploads"]], found.get("CommonPrefixes")) == (["a", "b", "e"], None)
    bucket.complete_multipart_upload(**uploads[0])
    assert bucket.get("a") == LAST
    other.delete_bucket()
    assert [path.exists() for path in dirs[3:]] == [True, False]


def test_largest_part_is_accepted_and_a_larger_one_refused_before_its_data(bucket):
    path = f"/data/key?partNumber=1&uploadId={bucket.create_multipart_upload(Key='key')['UploadId']}"
    largest, larger = (bucket.start(bucket.sign("PUT", path, {"Expect": "100-continue"}), (5 << 30) + more) for more in (0, 1))
    assert largest.sock.recv(100).startswith(b"HTTP/1.1 100")
    largest.close()
    assert reply_of(larger).code == "EntityTooLarge"


def test_a_slow_completion_keeps_its_client_waiting(bucket):
    # Holding back the request's body delays the completion for as long as the test needs.
    waiting = []
    for key, tag in [("good", etag(LAST)), ("bad", etag(b""))]:
        path = f"/data/{key}?uploadId={bucket.upload(key, [LAST])['UploadId']}"
        body = f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{tag}</ETag></Part></CompleteMultipartUpload>"
        waiting.append((bucket.start(bucket.sign("POST", path), len(body)), body.encode()))
    documents = []
    for connection, body in waiting:
        response = connection.getresponse()
        connection.send(body)
        assert response.status == 200
        documents.append(ET.fromstring(response.read()))
        connection.close()
    assert documents[0].findtext("{*}ETag") == multipart_etag([LAST])
    assert documents[1].findtext("Code") == "InvalidPart"
    assert bucket.keys() == ["good"]
