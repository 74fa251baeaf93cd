"""Completions and downloads beside corrupt replicas and full disks, with three masters and TLS."""

import contextlib
import json
import os
import random
import time

import pytest
from botocore.exceptions import ClientError
from harness import Cluster, run, until
from s3_support import MIB, Bucket, refused

SERVERS = ["cs1", "cs2", "cs3"]


@pytest.fixture(scope="module")
def cluster():
    """The chunk servers' disks share the filesystem `disks`, which a test can fill."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Cluster("--secure", "--masters", 3, "--tcp", "--chunk-size", "8MiB"))
        image, disks = cluster.dir / "disks.img", cluster.dir / "disks"
        disks.mkdir()
        run("truncate", "--size", "16G", image)
        run("mkfs.ext4", "-q", "-m", 0, "-E", "lazy_itable_init,lazy_journal_init", image)
        run("mount", "-o", "loop,noinit_itable", image, disks)
        stack.callback(run, "umount", "--lazy", disks)
        for server in SERVERS:
            disk = cluster.dir / "cluster" / server / "disk"
            cluster.dev("stop", server)
            run("mv", disk, disks / server)
            disk.symlink_to(disks / server)
            cluster.dev("start", server)
        yield cluster


@pytest.fixture(scope="module")
def gateway(cluster):
    return cluster.gateway(*cluster.credential())


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def corrupt(cluster, data, replicas):
    """Changes one byte in the middle of `data`, in this many of its two replicas."""
    marker = data[len(data) // 2 :][:32]
    found = []
    for path in sorted(cluster.dir.glob("disks/*/chunks/*/*")):
        # The servers may be deleting the parts of an earlier test.
        with contextlib.suppress(FileNotFoundError):
            if (offset := path.read_bytes().find(marker)) >= 0:
                found.append((path, offset))
    assert len(found) == 2
    for path, offset in found[:replicas]:
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), bytes([marker[0] ^ 1]), offset)


# This test comes first, because the deleted parts of the others would free space while it runs.
def test_full_disks_refuse_a_completion_that_copies_and_keep_its_parts(cluster, bucket):
    parts = [random.randbytes(5 * MIB) for _ in range(2)]
    bucket.put("key", b"old")
    completion, filler = bucket.upload("key", parts), cluster.dir / "disks/filler"
    try:
        # ext4 keeps what it has allocated when it runs out of space.
        assert "No space left" in run("fallocate", "--length", "16G", filler, check=False, env={**os.environ, "LC_ALL": "C"}).stderr
        began = time.monotonic()
        with refused("InsufficientStorage") as caught:
            bucket.complete_multipart_upload(**completion)
        # After 10 s, the gateway has begun its reply with the status 200.
        assert caught.value.response["ResponseMetadata"]["HTTPStatusCode"] == 507 or time.monotonic() - began >= 10
        assert (bucket.get("key"), bucket.keys()) == (b"old", ["key"])
        assert len(bucket.list_parts(Key="key", UploadId=completion["UploadId"])["Parts"]) == 2
    finally:
        filler.unlink()

    def completes():
        try:
            return bucket.complete_multipart_upload(**completion)
        except ClientError as error:
            assert error.response["Error"]["Code"] == "InsufficientStorage", json.dumps(error.response, default=str)
            return None

    def all_have_space():
        servers = json.loads(cluster.dfs("--json", "server", "list").stdout)["servers"]
        return all(disk["free_bytes"] > 1024 * MIB for server in servers for disk in server["disks"])

    until("the servers report their free space", completes)
    assert bucket.get("key") == b"".join(parts)
    # One server is enough for the completion, but the later tests need two replicas.
    until("every server reports its free space", all_have_space)


def test_completion_succeeds_with_one_corrupt_replica_of_each_part(cluster, bucket):
    parts = [random.randbytes(size * MIB) for size in (8, 5, 5)]
    completion = bucket.upload("key", parts)
    for part in parts:
        corrupt(cluster, part, 1)
    bucket.complete_multipart_upload(**completion)
    assert bucket.get("key") == b"".join(parts)


def test_completion_fails_without_a_good_replica_until_the_part_is_sent_again(cluster, bucket):
    parts = [random.randbytes(5 * MIB) for _ in range(2)]
    bucket.put("key", b"old")
    completion = bucket.upload("key", parts)
    corrupt(cluster, parts[1], 2)
    with refused("InternalError"):
        bucket.complete_multipart_upload(**completion)
    assert bucket.get("key") == b"old"
    bucket.upload_part(Key="key", UploadId=completion["UploadId"], PartNumber=2, Body=parts[1])
    bucket.complete_multipart_upload(**completion)
    assert bucket.get("key") == b"".join(parts)
