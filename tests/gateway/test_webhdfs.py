"""The WebHDFS operations, through plain HTTP, curl, fsspec and the hdfs package."""

import os
import random
import re
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import fsspec
import hdfs
import pytest
import requests
from harness import run
from webhdfs_client import GUIDE, Client, example, exception

MIB = 1 << 20


@pytest.fixture
def web(gateway, account):
    return Client(gateway, account)


@pytest.mark.parametrize("size", [0, 1, MIB - 1, MIB, MIB + 1])
def test_a_file_is_the_same_through_every_interface(web, gateway, second_gateway, account, size):
    data, s3 = random.randbytes(size), gateway.s3(account)
    web.create("/bucket/new dir/a+b%20=é", data)
    assert (account.home / "bucket/new dir/a+b%20=é").read_bytes() == data
    assert s3.get_object(Bucket="bucket", Key="new dir/a+b%20=é")["Body"].read() == data
    assert Client(second_gateway, account).read("/bucket/new dir/a+b%20=é") == data
    s3.put_object(Bucket="bucket", Key="from-s3", Body=data)
    (account.home / "from-mount").write_bytes(data)
    assert web.read("/bucket/from-s3") == web.read("/from-mount") == data


def test_create_looks_its_name_up_once(web, cluster):
    web.create("/first")
    before, files = cluster.count("lookup", "lease_dir"), 100
    for number in range(files):
        web.create(f"/f{number}")
    assert cluster.count("lookup", "lease_dir") - before < 2 * files


def test_create_fails_if_its_name_is_taken_between_the_steps(web, account):
    locations = [web.ok("PUT", path, "CREATE", follow=False).headers["Location"] for path in ("/file", "/dir")]
    web.create("/file", b"first")
    web.boolean("PUT", "/dir", "MKDIRS")
    for location in locations:
        assert exception(requests.put(location, data=b"second", timeout=60)) == (403, "FileAlreadyExistsException")
    assert (account.home / "file").read_bytes() == b"first"


def test_ranges_and_blocks_at_a_chunk_boundary(web, account, cluster):
    web.create("/f", b"head")
    chunk = web.status("/f")["blockSize"]
    with (account.home / "f").open("r+b") as file:
        file.seek(chunk - 2)
        file.write(b"abcd")
        file.seek(3 * chunk)
        file.write(b"z")
    assert web.read("/f", offset=chunk - 1, length=2) == b"bc"
    assert web.read("/f", offset=3 * chunk, length=2**63 - 1) == b"z"
    assert web.read("/f", offset=3 * chunk + 1) == web.read("/f", length=0) == b""
    assert web.error("GET", "/f", "OPEN", offset=3 * chunk + 2) == "EOFException"

    def blocks(**params):
        return web.get("/f", "GETFILEBLOCKLOCATIONS", **params)["BlockLocation"]

    found = [(block["offset"], block["length"], len(block["hosts"])) for block in blocks()]
    assert found == [(0, chunk, 2), (chunk, chunk, 2), (2 * chunk, chunk, 0), (3 * chunk, 1, 2)]
    assert [len(blocks(offset=chunk - 1, length=length)) for length in (0, 1, 2)] == [0, 1, 2]
    assert all(name in cluster.dfs("server", "list").stdout for name in blocks()[0]["names"])
    os.truncate(account.home / "f", 65536 * chunk + 1)
    assert len(blocks(offset=chunk)) == 65536
    assert web.error("GET", "/f", "GETFILEBLOCKLOCATIONS") == "IOException"


def test_create_honours_its_parameters(web, account):
    web.create("/a/b/f", b"one", permission="600", replication=1)
    status = web.status("/a/b/f")
    expected = {"type": "FILE", "length": 3, "permission": "600", "replication": 1, "owner": account.name}
    assert status == {**status, **expected}
    assert (account.home / "a/b/f").stat().st_uid == account.uid and web.status("/a")["permission"] == "755"
    assert web.error("PUT", "/a/b/f", "CREATE", follow=False) == "FileAlreadyExistsException"
    web.create("/a/b/f", b"two", overwrite="true")
    assert (web.read("/a/b/f"), web.status("/a/b/f")["permission"]) == (b"two", "600")
    web.create("/a/b/f", createflag="CREATE,OVERWRITE", permission="666", replication=10)
    assert [web.status("/a/b/f")[key] for key in ("length", "permission", "replication")] == [0, "666", 3]
    assert web.error("PUT", "/a", "CREATE", overwrite="true") == "FileAlreadyExistsException"
    assert web.error("PUT", "/a/b/f/g/h", "CREATE") == "ParentNotDirectoryException"
    assert web.error("PUT", "/x/f", "CREATE", createparent="false") == "FileNotFoundException"


def test_a_default_acl_takes_the_place_of_the_clients_umask(web, account):
    web.ok("PUT", "/shared", "MKDIRS")
    run("setfacl", "-d", "-m", "u::rwx,g::rwx,o::-", account.home / "shared")
    for path in "/shared/f", "/f":
        web.create(path, permission="644", unmaskedpermission="666")
    assert [web.status(path)["permission"] for path in ("/shared/f", "/f")] == ["660", "644"]


def test_one_of_many_exclusive_creates_wins(web, second_gateway, account):
    clients = [web, Client(second_gateway, account)] * 8
    streams = [client.stream("PUT", "/lock", "CREATE").write(b"%d" % n) for n, client in enumerate(clients)]
    with ThreadPoolExecutor(len(streams)) as pool:
        statuses = list(pool.map(lambda stream: stream.close(), streams))
    assert sorted(statuses) == [201] + [403] * 15
    assert web.read("/lock") == b"%d" % statuses.index(201)


def test_an_open_file_is_invisible_but_takes_changes(web):
    stream = web.stream("PUT", "/job/split", "CREATE", permission="644").write(b"data")
    assert web.names("/job") == []
    web.ok("PUT", "/job/split", "SETPERMISSION", permission="640")
    assert web.boolean("PUT", "/job/split", "SETREPLICATION", replication=1)
    assert stream.close() == 201
    assert [web.status("/job/split")[key] for key in ("length", "permission", "replication")] == [4, "640", 1]
    web.ok("DELETE", "/job/split", "DELETE")
    assert web.error("PUT", "/job/split", "SETPERMISSION", permission="640") == "FileNotFoundException"


def test_a_late_upload_does_not_bring_back_its_directory(web):
    # More than the socket buffers hold, so the gateway has started to receive it.
    stream = web.stream("PUT", "/attempt/part", "CREATE").write(bytes(24 * MIB))
    assert web.boolean("DELETE", "/attempt", "DELETE", recursive="true")
    assert stream.close() == 404 and web.names("/") == []


@pytest.mark.parametrize(("size", "kept"), [(MIB - 1, 0), (MIB, 0), (MIB + 1, MIB)])
def test_interrupted_uploads(web, size, kept):
    data = random.randbytes(size)
    web.create("/f", b"old")
    assert web.stream("PUT", "/f", "CREATE", overwrite="true").write(data).interrupt() != 201
    assert web.read("/f") == b"old"
    assert web.stream("POST", "/f", "APPEND").write(data).interrupt() != 200
    assert web.read("/f") == b"old" + data[:kept]
    assert web.stream("POST", "/f", "APPEND").write(data[kept:]).close() == 200
    assert web.read("/f") == b"old" + data


def test_truncate(web):
    web.create("/f", b"abc")
    assert web.error("POST", "/f", "TRUNCATE", newlength=4) == "IllegalArgumentException"
    assert all(web.boolean("POST", "/f", "TRUNCATE", newlength=length) for length in (3, 2))
    assert web.read("/f") == b"ab"
    assert web.error("POST", "/missing", "APPEND") == "FileNotFoundException"


def test_rename_follows_hadoop(web):
    for path in "/a", "/b", "/d/b", "/e/f":
        web.create(path, path.encode())

    def rename(source, destination):
        return web.boolean("PUT", source, "RENAME", destination=destination)

    refused = [("/x", "/y"), ("/a", "/b"), ("/a", "/x/a"), ("/a", "/b/a"), ("/b", "/d"), ("/d", "/d/x"), ("/", "/d")]
    assert [pair for pair in refused if rename(*pair)] == []
    assert rename("/a", "/a") and rename("/a", "/d") and rename("/e", "/d") and rename("/d", "/new")
    assert (web.names("/"), web.names("/new")) == (["b", "new"], ["a", "b", "e"])

    for source, destination, options, error in [
        ("/b", "/new/a", "NONE", "FileAlreadyExistsException"),
        ("/b", "/b", "OVERWRITE", "FileAlreadyExistsException"),
        ("/x", "/y", "NONE", "FileNotFoundException"),
        ("/b", "/new", "OVERWRITE", "IOException"),
    ]:
        assert web.error("PUT", source, "RENAME", destination=destination, renameoptions=options) == error
    assert web.ok("PUT", "/b", "RENAME", destination="/new/a", renameoptions="OVERWRITE").content == b""
    assert web.read("/new/a") == b"/b"


def test_mkdirs_and_delete(web):
    assert all(web.boolean("PUT", "/a/b", "MKDIRS", permission="1700") for _ in range(2))
    assert [web.status(path)["permission"] for path in ("/a", "/a/b")] == ["755", "1700"]
    web.create("/a/f")
    assert web.error("PUT", "/a/f", "MKDIRS") == "FileAlreadyExistsException"
    assert web.error("PUT", "/a/f/g", "MKDIRS") == "ParentNotDirectoryException"
    assert web.error("DELETE", "/a", "DELETE") == "PathIsNotEmptyDirectoryException"
    for path in "", "/", "//", "/missing", "/a/f/g":
        assert not web.boolean("DELETE", path, "DELETE", recursive="true")
    web.ok("PUT", "/top", "CREATESYMLINK", destination="/")
    assert web.boolean("DELETE", "/top/", "DELETE", recursive="true") and web.names("/") == ["a"]
    assert web.boolean("DELETE", "/a", "DELETE", recursive="true") and web.names("/") == []


def test_attributes(web, cluster, account):
    web.create("/f")
    web.ok("PUT", "/f", "SETTIMES", modificationtime=1234567, accesstime=7000)
    web.ok("PUT", "/f", "SETTIMES", modificationtime=-1, accesstime=8000)
    web.ok("PUT", "/f", "SETPERMISSION", permission="400")
    stat = (account.home / "f").stat()
    assert (stat.st_mtime_ns, stat.st_atime_ns, stat.st_mode & 0o7777) == (1234567 * 10**6, 8 * 10**9, 0o400)
    assert web.ok("GET", "/f", "CHECKACCESS", fsaction="r--").content == b""
    assert web.error("GET", "/f", "CHECKACCESS", fsaction="rw-") == "AccessControlException"
    assert web.boolean("PUT", "/f", "SETREPLICATION", replication=3) and web.status("/f")["replication"] == 3
    assert not any(web.boolean("PUT", path, "SETREPLICATION", replication=3) for path in ("/", "/missing"))
    assert web.error("PUT", "/f", "SETOWNER", owner="root") == "AccessControlException"
    root = Client(cluster.gateways[0], cluster.account(uid=0, root=f"/home/{account.name}"))
    root.ok("PUT", "/f", "SETOWNER", owner="54321", group=account.name)
    assert [web.status("/f")[key] for key in ("owner", "group")] == ["54321", account.name]
    assert web.error("PUT", "/f", "SETREPLICATION", replication=1) == "AccessControlException"


def test_listings_are_sorted_and_paged(web, account):
    names = []
    for count, batches in (999, [999]), (1000, [1000]), (1001, [1000, 1]), (2001, [1000, 1000, 1]):
        while len(names) < count:
            names.append(f"{random.random()} +&é")
            os.mknod(account.home / names[-1])
        assert web.names("/") == sorted(names)
        listed, sizes, remaining = [], [], 1
        while remaining:
            batch = web.get("/", "LISTSTATUS_BATCH", startAfter=listed[-1] if listed else "")
            page = [entry["pathSuffix"] for entry in batch["partialListing"]["FileStatuses"]["FileStatus"]]
            listed, sizes, remaining = listed + page, [*sizes, len(page)], batch["remainingEntries"]
            assert remaining == count - len(listed)
        assert (listed, sizes) == (sorted(names), batches)
    assert web.names("/" + names[0]) == [""]


def test_unusual_entries_do_not_break_a_listing(web, account):
    web.create("/file", b"abc")
    os.mkfifo(account.home / "fifo")
    (account.home / os.fsdecode(b"bad\xff")).write_bytes(b"raw")
    for name, target in ("link", "file"), ("dangling", "nothing"), ("loop", "loop"):
        (account.home / name).symlink_to(target)
    listed = {it["pathSuffix"]: (it["type"], it["length"]) for it in web.get("/", "LISTSTATUS")["FileStatus"]}
    file, link = ("FILE", 3), ("SYMLINK", 0)
    assert listed == {"bad\ufffd": file, "dangling": link, "fifo": ("FILE", 0), "file": file, "link": file, "loop": link}
    assert web.read(b"/bad\xff") == b"raw" and web.error("GET", "/fifo", "OPEN") == "IllegalArgumentException"
    assert web.get("/link", "GETFILELINKSTATUS")["symlink"] == web.get("/link", "GETLINKTARGET") == "file"


def test_usage_quotas_and_snapshots(web, cluster, account):
    for path in "/d/a", "/d/e/b", "/d/e/f/c":
        web.create(path, b"12345")
    web.ok("PUT", "/d/empty", "MKDIRS")
    cluster.dfs("quota", "set", account.home / "d", "--bytes", "1MiB", "--inodes", "100")
    counts = {"length": 15, "fileCount": 3, "directoryCount": 4}
    summary = web.get("/d", "GETCONTENTSUMMARY")
    assert summary == {**summary, **counts, "quota": 101, "spaceQuota": MIB}
    assert web.get("/d", "GETQUOTAUSAGE")["fileAndDirectoryCount"] == 7
    assert web.get("/d/e", "GETQUOTAUSAGE")["spaceQuota"] == -1
    assert web.get("/d", "GETSTATUS")["capacity"] == MIB
    assert web.error("PUT", "/d/big", "CREATE", data=bytes(2 * MIB)) == "QuotaExceededException"

    assert web.ok("PUT", "/d", "CREATESNAPSHOT", snapshotname="s").json() == {"Path": "/d/.snapshots/s"}
    assert web.error("PUT", "/d", "CREATESNAPSHOT", snapshotname="s") == "FileAlreadyExistsException"
    web.ok("DELETE", "/d/a", "DELETE")
    assert web.read("/d/.snapshots/s/a") == web.read("/d/.snapshot/s/a") == b"12345"
    assert web.names("/d/.snapshot/s") == ["a", "e", "empty"]
    summary = web.get("/d/.snapshot/s", "GETCONTENTSUMMARY")
    assert summary == {**summary, **counts}
    assert web.error("DELETE", "/d/.snapshots/s/a", "DELETE") == "IOException"
    web.ok("DELETE", "/d", "DELETESNAPSHOT", snapshotname="s")
    web.ok("PUT", "/d/e", "CREATESNAPSHOT")
    for path in "/d", "/d/e":
        assert web.error("DELETE", path, "DELETE", recursive="true") == "SnapshotException"
    assert (web.names("/d"), web.names("/d/e")) == (["e", "empty"], ["b", "f"])
    assert web.boolean("DELETE", "/d/e/f", "DELETE", recursive="true")
    assert web.get("/d", "GETSNAPSHOTLIST") == []
    assert web.error("DELETE", "/d", "DELETESNAPSHOT", snapshotname="s") == "FileNotFoundException"


def test_redirects_use_the_host_of_the_request(web):
    web.create("/f", b"<script>")
    headers = {"Host": "files.test:1", "X-Forwarded-Proto": "https"}
    location = web.ok("GET", "/f", "OPEN", follow=False, headers=headers).headers["Location"]
    assert location.startswith("https://files.test:1/webhdfs/v1/f?")
    response = requests.get(web.get("/f", "OPEN", noredirect="true"), allow_redirects=False, timeout=60)
    assert response.content == b"<script>"
    assert response.headers["Content-Security-Policy"] == "sandbox"
    assert response.headers["Content-Disposition"] == "attachment"


def test_fsspec_and_hdfs(gateway, account, tmp_path):
    url, data = urlsplit(gateway.webhdfs_url), random.randbytes(5 * MIB)
    fs = fsspec.filesystem("webhdfs", host=url.hostname, port=url.port, user=account.key, password=account.secret)
    fs.pipe("/d/one", data)
    fs.copy("/d/one", "/d/two")
    assert fs.cat_file("/d/two", 10, -10) == data[10:-10] and fs.find("/") == ["/d/one", "/d/two"]
    with pytest.raises(FileNotFoundError):
        fs.info("/d/three")

    client = hdfs.TokenClient(gateway.webhdfs_url, f"{account.key}:{account.secret}")
    client.download("/d", tmp_path / "d")
    client.upload("relative", str(tmp_path / "d"))
    client.write("relative/one", b"!", append=True)
    assert (account.home / "user" / account.name / "relative/one").read_bytes() == data + b"!"
    assert client.content("relative")["fileCount"] == 2


def test_the_guides_clients(gateway, account, tmp_path, monkeypatch, capsys):
    port = str(urlsplit(gateway.webhdfs_url).port)
    monkeypatch.setenv("KEY", account.key)
    monkeypatch.setenv("SECRET", account.secret)
    (tmp_path / "report.csv").write_text("a,b\n")
    script = "\n".join(re.findall("`(curl .*)`", GUIDE.read_text()))
    assert run("sh", "-ec", script.replace("9870", port), cwd=tmp_path).stdout == "a,b\n"
    exec(example("import fsspec").replace("9870", port), {})  # noqa: S102 - the guide's own example.
    assert capsys.readouterr().out == "b'a,b\\n'\n['report.csv']\n"
