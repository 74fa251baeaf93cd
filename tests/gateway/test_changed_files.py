"""Files that change on a mount: their ETags and metadata, their downloads, and their listings across a failover."""

import http.client
import os
import random
import socket
import subprocess
import threading
from urllib.parse import urlsplit

import pytest
from harness import Cluster, until
from s3_support import MIB, Bucket, etag, refused
from web_client import Web
from webhdfs_client import Client

HEADERS = {"ContentType": "a/b", "ContentEncoding": "br", "Metadata": {"key": "value"}}


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def described(bucket, key):
    """Returns the ETag, on which a listing must agree, the checksum and the headers."""
    listed = bucket.list_objects_v2(Prefix=key)["Contents"][0]
    head = bucket.head_object(Key=key, ChecksumMode="ENABLED")
    assert listed["ETag"] == head["ETag"]
    return head["ETag"], head.get("ChecksumCRC32"), {name: head.get(name) for name in HEADERS}


def edit(path, data):
    """Overwrites a file's start, and restores its times before the close."""
    before = path.stat()
    with path.open("r+b", buffering=0) as file:
        file.write(data)
        os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))


def test_only_a_change_of_contents_changes_the_etag(bucket):
    bucket.put("old", b"000", ChecksumAlgorithm="CRC32", **HEADERS)
    stored = described(bucket, "old")
    subprocess.run("touch old && chmod 664 old && setfattr -n user.a old && mv old key", shell=True, check=True, cwd=bucket.dir)
    assert described(bucket, "key") == stored
    assert stored[0] == etag(b"000") and stored[1]
    assert bucket.copy_object(Key="copy", CopySource="data/key")["CopyObjectResult"]["ETag"] == stored[0]

    (bucket.dir / "plain").write_bytes(b"000")
    for key in ["key", "plain"]:
        tags = [described(bucket, key)[0]]
        for data in [b"111", b"222", b"333"]:
            edit(bucket.dir / key, data)
            tags.append(described(bucket, key)[0])
            assert bucket.get(key) == data
        assert len(set(tags)) == len(tags)
        with refused("PreconditionFailed"):
            bucket.get(key, IfMatch=tags[-2])
    assert described(bucket, "key")[1:] == (None, HEADERS)


def test_the_etag_changes_while_a_new_file_is_still_open(bucket):
    with (bucket.dir / "key").open("wb", buffering=0) as file:
        file.write(b"one")
        (before,), times = bucket.list_objects_v2()["Contents"], os.fstat(file.fileno())
        os.pwrite(file.fileno(), b"two", 0)
        os.utime(file.fileno(), ns=(times.st_atime_ns, times.st_mtime_ns))
    assert described(bucket, "key")[0] != before["ETag"]


def start_download(url, headers):
    """Returns a response whose body waits in the gateway, because the socket's buffer is small."""
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc)
    connection.sock = socket.socket()
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    connection.sock.settimeout(60)
    connection.sock.connect((parts.hostname, parts.port))
    connection.request("GET", f"{parts.path}?{parts.query}", headers={"Connection": "close", **headers})
    response = connection.getresponse()
    assert response.status == 200
    return response


def test_a_growing_file_can_be_copied(bucket):
    data, path, stop = random.randbytes(3 * MIB), bucket.dir / "log", threading.Event()
    path.write_bytes(data)

    def append():
        while not stop.wait(0.005):
            with path.open("ab") as file:
                file.write(b"x")

    writer = threading.Thread(target=append)
    writer.start()
    try:
        for _ in range(3):
            bucket.copy_object(Key="copy", CopySource="data/log")
    finally:
        stop.set()
        writer.join()
    copy = bucket.get("copy")
    assert len(copy) > len(data) and path.read_bytes().startswith(copy)


def test_a_download_survives_appends_but_no_overwrite(gateway, bucket):
    web, hdfs, path = Web.login(gateway, bucket.account), Client(gateway, bucket.account), bucket.dir / "log"
    path.touch()
    cookie = "; ".join(f"{name}={value}" for name, value in web.http.cookies.items())
    requests = [
        (bucket.s3.generate_presigned_url("get_object", {"Bucket": "data", "Key": "log"}), {}),
        (hdfs.ok("GET", "/data/log", "OPEN", follow=False).headers["Location"], {}),
        (f"{web.url}/api/file?path=/data/log", {"Cookie": cookie}),
    ]
    data = random.randbytes(16 * MIB + 1)

    def append():
        with path.open("ab") as file:
            file.write(b"one more line")

    def overwrite_and_append():
        edit(path, b"another start")
        append()

    changes = [append, lambda: os.utime(path), overwrite_and_append, lambda: edit(path, b"another start")]
    for number, change in enumerate([*changes, lambda: path.write_bytes(data + b"more")]):
        path.write_bytes(data)
        responses = [start_download(*request) for request in requests]
        starts = [response.read(100) for response in responses]
        change()
        for start, response in zip(starts, responses, strict=True):
            with response:
                if number < 2:
                    assert start + response.read() == data
                else:
                    with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
                        response.read()


def test_a_download_ends_at_any_distance_from_a_piece(bucket):
    data = random.randbytes(MIB + (16 << 10) + 1)
    bucket.put("key", data)
    for start in [0, MIB - 1]:
        for end in [MIB, MIB + 1, len(data) - 2, len(data) - 1, len(data)]:
            assert bucket.get("key", Range=f"bytes={start}-{end - 1}") == data[start:end]


def test_versions_and_listings_survive_snapshots_restores_and_a_failover():
    with Cluster("--secure", "--masters", 3) as cluster:
        gateway = cluster.gateway(*cluster.credential())
        bucket = Bucket(gateway, cluster.account(), retries={"total_max_attempts": 5})
        for key in ["edited", "touched"]:
            bucket.put(key, b"old", **HEADERS)
        names = [f"many/{number % 3}-{number:04}" for number in range(1100)]
        (bucket.dir / "many").mkdir()
        for name in names:
            os.mknod(bucket.dir / name)
        os.utime(bucket.dir / "touched")
        cluster.dfs("snapshot", "create", bucket.dir, "before")
        edit(bucket.dir / "edited", b"new")
        edited = described(bucket, "edited")
        for name in names[:50]:
            (bucket.dir / name).unlink()

        cluster.dev("kill", "leader")
        until("a new leader serves", lambda: cluster.dfs("du", bucket.dir, check=False).returncode == 0)
        assert described(bucket, "edited") == edited and edited[0] != etag(b"old")
        for key in ["touched", ".snapshots/before/touched", ".snapshots/before/edited"]:
            assert described(bucket, key)[::2] == (etag(b"old"), HEADERS)
        assert bucket.keys(Prefix="many/") == sorted(names[50:])
        assert bucket.keys(Prefix=".snapshots/before/many/") == [f".snapshots/before/{name}" for name in sorted(names)]
        prefixes = bucket.list_objects_v2(Prefix="many/", Delimiter="-")["CommonPrefixes"]
        assert [entry["Prefix"] for entry in prefixes] == ["many/0-", "many/1-", "many/2-"]

        cluster.dfs("snapshot", "restore", bucket.dir, "before", "edited")
        assert (bucket.get("edited"), described(bucket, "edited")[0]) == (b"old", etag(b"old"))
