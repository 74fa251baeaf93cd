"""Completions that wait for the leases of killed processes, and uploads at the limits."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from s3_support import Bucket, etag, refused
from test_s3_multipart import opens
from test_upload_quotas import check_completion_after_killing


@pytest.mark.parametrize("members", [["cs2"], ["cs2", "leader"], ["gateway"]], ids="+".join)
def test_charge_and_sharing_survive(members):
    check_completion_after_killing(*members)


def paged(bucket, operation, field, **arguments):
    return bucket.s3.get_paginator(operation).paginate(Bucket=bucket.name, **arguments).build_full_result()[field]


@pytest.mark.timeout(2400)
def test_most_uploads_and_parts(cluster, gateway, second_gateway, account):
    bucket, keys = Bucket(gateway, account), [f"{number:04}" for number in range(10000)]
    with ThreadPoolExecutor(16) as pool:
        ids = list(pool.map(lambda key: bucket.create_multipart_upload(Key=key)["UploadId"], keys))
        upload = {"Key": keys[0], "UploadId": ids[0]}
        list(pool.map(lambda number: bucket.upload_part(**upload, PartNumber=number, Body=b""), range(1, 10001)))
    with refused("InvalidRequest") as caught:
        bucket.create_multipart_upload(Key="more")
    assert "10000 unfinished uploads" in str(caught.value)
    other = Bucket(second_gateway, account, create=False)
    assert opens(cluster, lambda: other.list_multipart_uploads(Prefix="9999")) < 10
    assert [found["UploadId"] for found in paged(other, "list_multipart_uploads", "Uploads")] == ids
    parts = [{"PartNumber": part["PartNumber"], "ETag": part["ETag"]} for part in paged(other, "list_parts", "Parts", **upload)]
    assert parts == [{"PartNumber": number, "ETag": etag(b"")} for number in range(1, 10001)]
    # Parts of the least size would take 50 GB.
    with refused("EntityTooSmall"):
        other.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    other.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts[-1:]})
    bucket.create_multipart_upload(Key="more")


@pytest.mark.parametrize("is_from_mount", [False, True])
def test_cost_of_a_key_is_linear_in_its_depth(gateway, account, is_from_mount):
    def processor_time():
        return sum(map(int, Path(f"/proc/{gateway.process.pid}/stat").read_text().split()[13:15]))

    def cost(depth, times):
        key, before = "a/" * depth + "ab", processor_time()
        for _ in range(times):
            for level in range(1, depth + 1 if is_from_mount else 0):
                (bucket.dir / key[: 2 * level]).mkdir()
                os.chown(bucket.dir / key[: 2 * level], account.uid, account.uid)
            bucket.put(key)
            assert bucket.keys() == [key]
            bucket.delete_object(Key=key)
            assert os.listdir(bucket.dir) == []
        return processor_time() - before

    bucket = Bucket(gateway, account)
    # Both create and remove about as many directories.
    shallow, deepest = cost(51, 20), cost(511, 2)
    assert deepest < 1.6 * shallow
