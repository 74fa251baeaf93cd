"""Real Spark and Hadoop, without any extra jar. All tests share one JVM, and a cluster whose servers they may kill."""

import collections
import contextlib
import json
import os
import random
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pyarrow.parquet
import pytest
from harness import Cluster, run, until
from proxies import certificate, proxied
from py4j.protocol import Py4JJavaError
from pyspark.sql import SparkSession
from webhdfs_client import Client, example

BLOCK = 1 << 16


@pytest.fixture(scope="module")
def cluster():
    with Cluster("--servers", "4") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def gateway(cluster):
    return cluster.gateway()


@pytest.fixture(scope="module")
def account(cluster):
    return cluster.account()


@pytest.fixture(scope="module")
def url(gateway):
    return "webhdfs://" + gateway.addresses["webhdfs"]


@pytest.fixture(scope="module")
def tls_address(cluster):
    """Starts a gateway with TLS, and writes a trust store for Java."""
    cert, key = certificate(cluster.dir)
    run("keytool", "-importcert", "-noprompt", "-file", cert, "-keystore", cluster.dir / "trust", "-storepass", "public")
    gateway = cluster.gateway("--tls-cert", cert, "--tls-key", key, "--webhdfs-checksum-block-size", BLOCK)
    return "localhost:" + gateway.webhdfs_url.split(":")[-1]


@pytest.fixture(scope="module")
def spark(cluster, gateway, account, url, tls_address):
    token, scratch = cluster.dir / "hadoop.token", cluster.dir / "spark"
    # The first is a name, although the URL has the address.
    services = "localhost:" + url.split(":")[-1], tls_address, "ha-swebhdfs:files", "ha-webhdfs:files"
    cluster.dfs("key", "create", account.name, "--hadoop", token, *(f"--service={it}" for it in services))
    Client(gateway, account).ok("PUT", "/events", "MKDIRS")
    scratch.mkdir()
    settings = {
        "spark.master": "local[2]",
        "spark.driver.host": "127.0.0.1",
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.driver.memory": "640m",
        "spark.driver.extraJavaOptions": f"-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Djava.io.tmpdir={scratch} "
        f"-Djavax.net.ssl.trustStore={cluster.dir}/trust -Djavax.net.ssl.trustStorePassword=public",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.sql.shuffle.partitions": "2",
        "spark.sql.warehouse.dir": str(scratch / "warehouse"),
        "spark.hadoop.hadoop.tmp.dir": str(scratch),
        # Spark sets the permissions of its event log while the file is open.
        "spark.eventLog.enabled": "true",
        "spark.eventLog.dir": url + "/events",
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HADOOP_TOKEN_FILE_LOCATION", str(token))
        patch.setenv("HADOOP_USER_NAME", account.name)
        patch.setenv("DFS_WEBHDFS_URL", url)
        patch.setenv("LC_ALL", "C.UTF-8")
        patch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
        patch.setenv("PYSPARK_PYTHON", sys.executable)
        session = SparkSession.builder.config(map=settings).getOrCreate()
        jvm = session.sparkContext._gateway
        try:
            yield session
            session.stop()
            (log,) = account.home.glob("events/*/events_*")
            assert log.stat().st_size > 0 and log.stat().st_mode & 0o777 == 0o660
        finally:
            jvm.shutdown()
            jvm.proc.stdin.close()
            jvm.proc.wait(60)


@pytest.fixture
def hadoop(spark):
    return spark._jvm.org.apache.hadoop


@pytest.fixture
def fs(spark, hadoop, url):
    return hadoop.fs.Path(url + "/").getFileSystem(spark._jsc.hadoopConfiguration())


@contextlib.contextmanager
def holder_of(cluster, fs, hadoop, path):
    """Yields a function that kills a chunk server with a replica of the file. Starts that server again afterwards."""
    address = fs.getFileBlockLocations(hadoop.fs.Path(path), 0, 1)[0].getNames()[0]
    processes = json.loads(cluster.dev("status", "--json"))
    (server,) = [it for it in processes if it.get("address") == address]
    yield lambda: os.kill(server["pid"], signal.SIGKILL)
    cluster.dev("start", server["name"])


def high_availability(hadoop, scheme, first, second):
    """Returns the guide's settings for the logical name `files`."""
    conf = hadoop.conf.Configuration()
    settings = example("dfs.nameservices").replace("gateway1:9870", first).replace("gateway2:9870", second)
    for line in settings.replace("https-address", f"{scheme}-address").splitlines():
        conf.set(*line.split("="))
    return conf


def test_the_guides_examples(spark, account, capsys):
    exec(example("/tables/numbers"), {})  # noqa: S102 - the guide's own example.
    exec(example("file:///mnt/dfs").replace("/mnt/dfs", str(account.home)), {})  # noqa: S102 - the guide's own example.
    assert capsys.readouterr().out == "250\n1000\n"
    unchecked = {"fs.file.impl": "org.apache.hadoop.fs.RawLocalFileSystem", "fs.file.impl.disable.cache": "true"}
    spark.range(10).write.options(**unchecked).parquet(f"file://{account.home}/raw")
    assert list(account.home.glob("numbers/.*.crc")) and not list(account.home.glob("raw/.*.crc"))


def test_unusual_names_survive_redirects_and_renames(fs, hadoop, account):
    directory = "/names/é😀 +%41#?;&="
    stream = fs.create(hadoop.fs.Path(directory + "/ü"))
    stream.writeByte(1)
    stream.close()
    assert fs.rename(hadoop.fs.Path(directory + "/ü"), hadoop.fs.Path(directory + "/文"))
    (listed,) = fs.listStatus(hadoop.fs.Path(directory))
    stream = fs.append(listed.getPath())
    stream.writeByte(2)
    stream.close()
    stream = fs.open(listed.getPath())
    assert stream.readShort() == 0x0102 and (account.home / directory[1:] / "文").read_bytes() == b"\1\2"
    stream.close()
    assert len(os.listdir(account.home / "names")) == 1


def test_tls_and_a_logical_name(hadoop, tls_address, account):
    conf = high_availability(hadoop, "https", tls_address, tls_address)
    for number, authority in enumerate([tls_address, "files"]):
        path = hadoop.fs.Path(f"swebhdfs://{authority}/tls{number}")
        stream = path.getFileSystem(conf).create(path)
        stream.writeUTF("secret")
        stream.close()
        stream = path.getFileSystem(conf).open(path)
        assert stream.readUTF() == "secret" and (account.home / f"tls{number}").read_bytes() == b"\0\6secret"
        stream.close()


def test_checksums_equal_those_of_hadoops_classes(spark, hadoop, tls_address, account):
    """Follows the steps of HDFS's data node and client."""
    crc32c, buffers = hadoop.util.DataChecksum.Type.CRC32C, spark._jvm.java.nio.ByteBuffer
    for size in 1, 511, 512, 513, BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK + 1, 4 * BLOCK, 17 * BLOCK:
        data, digests = random.randbytes(size), hadoop.io.DataOutputBuffer()
        for block in (data[at : at + BLOCK] for at in range(0, size, BLOCK)):
            sums = buffers.allocate(-(-len(block) // 512) * 4)
            hadoop.util.DataChecksum.newDataChecksum(crc32c, 512).calculateChunkedSums(buffers.wrap(block), sums)
            hadoop.io.MD5Hash.digest(sums.array()).write(digests)
        per_block, digest = BLOCK // 512 if size > BLOCK else 0, hadoop.io.MD5Hash.digest(digests.getData())
        (account.home / "summed").write_bytes(data)
        path = hadoop.fs.Path(f"swebhdfs://{tls_address}/summed")
        checksum = path.getFileSystem(hadoop.conf.Configuration()).getFileChecksum(path)
        assert checksum.equals(hadoop.fs.MD5MD5CRC32CastagnoliFileChecksum(512, per_block, digest)), size


@pytest.mark.parametrize("program", ["nginx", "caddy"])
def test_behind_a_proxy(hadoop, cluster, account, program):
    with proxied(cluster, program) as proxy:
        address = proxy.webhdfs_url.removeprefix("https://")
        path = hadoop.fs.Path(f"swebhdfs://files/{program}/é +%41")
        fs = hadoop.fs.FileSystem.newInstance(path.toUri(), high_availability(hadoop, "https", address, address))
        stream = fs.create(path)
        stream.writeUTF("text")
        stream.close()
        stream = fs.open(path)
        assert stream.readUTF() == "text" and [it.getLen() for it in fs.listStatus(path.getParent())] == [6]
        stream.close()
        assert fs.getFileChecksum(path).getLength() == 28 and not fs.exists(path.suffix("-missing"))
    assert os.listdir(account.home / program) == ["é +%41"]


def test_failover_to_a_second_gateway(hadoop, gateway, account):
    def write_and_list(first, name):
        conf = high_availability(hadoop, "http", first.addresses["webhdfs"], gateway.addresses["webhdfs"])
        # Only the gateway may end the wait.
        conf.set("dfs.webhdfs.socket.read-timeout", "1h")
        path = hadoop.fs.Path(f"webhdfs://files/{name}")
        reader, writer = (hadoop.fs.FileSystem.newInstance(path.toUri(), conf) for _ in range(2))
        with ThreadPoolExecutor(1) as pool:
            listing = pool.submit(reader.listStatus, hadoop.fs.Path("/events"))
            stream = writer.create(path)
            stream.writeBytes("data")
            stream.close()
            assert len(listing.result()) == 1 and (account.home / name).read_bytes() == b"data"

    # The first gateway has a master of its own, so that it alone can lose it.
    with Cluster("--servers", "1") as lost:
        first = lost.gateway()
        lost.dev("kill", "master")
        write_and_list(first, "without-master")
        assert first.log.read_text().count("this gateway cannot use the cluster: the master is unreachable") == 2
        first.kill()
        write_and_list(first, "killed")


def test_partitioned_parquet_while_a_chunk_server_is_killed(spark, cluster, account, url, fs, hadoop):
    count = 60_000
    rows = spark.range(0, count, 1, 12).selectExpr("id", "string(id * 7) AS text", "int(id % 3) AS part")
    rows.write.parquet(url + "/source")
    rows.limit(10).selectExpr("id", "text", "9 AS part").write.partitionBy("part").parquet(url + "/table")
    source = spark.read.parquet(url + "/source").repartition(12)
    first = next((account.home / "source").glob("part-*")).name
    with holder_of(cluster, fs, hadoop, f"/source/{first}") as kill, ThreadPoolExecutor(1) as pool:
        job = pool.submit(source.write.mode("overwrite").partitionBy("part").parquet, url + "/table")
        committed = account.home / "table/_temporary/0"
        until("a task has committed", lambda: job.done() or any(committed.glob("task_*")), seconds=120)
        kill()
        assert not (account.home / "table/_SUCCESS").exists(), "the job ended before the kill"
        job.result()
        expected = [(n, str(n * 7), n % 3) for n in range(count)]
        for table in "/source", "/table", f"file://{account.home}/table":
            location = table if table.startswith("file:") else url + table
            assert sorted(map(tuple, spark.read.parquet(location).collect())) == expected, table
    assert sorted(os.listdir(account.home / "table")) == ["_SUCCESS", "part=0", "part=1", "part=2"]
    assert sorted(pyarrow.parquet.read_table(account.home / "table")["id"].to_pylist()) == list(range(count))


def test_mapreduce_while_a_chunk_server_is_killed(spark, cluster, gateway, account, url, fs, hadoop):
    expected = collections.Counter()
    for number in range(24):
        words = [f"word{random.randrange(500)}" for _ in range(20_000)]
        expected.update(words)
        Client(gateway, account).create(f"/words/{number}", "\n".join(words).encode())

    def java_class(name):
        return spark._jvm.java.lang.Class.forName("org.apache.hadoop." + name)

    def finished_maps():
        """The job's own progress is up to 2 s old."""
        return sum("file.out" in names for _, _, names in os.walk(cluster.dir / "spark/mapred"))

    job = hadoop.mapreduce.Job.getInstance(spark._jsc.hadoopConfiguration())
    job.getConfiguration().set("mapreduce.task.io.sort.mb", "8")
    job.getConfiguration().set("mapreduce.jobtracker.staging.root.dir", str(cluster.dir / "spark/staging"))
    job.setMapperClass(java_class("mapreduce.lib.map.TokenCounterMapper"))
    job.setReducerClass(java_class("mapreduce.lib.reduce.IntSumReducer"))
    job.setOutputKeyClass(java_class("io.Text"))
    job.setOutputValueClass(java_class("io.IntWritable"))
    hadoop.mapreduce.lib.input.FileInputFormat.addInputPath(job, hadoop.fs.Path(url + "/words"))
    hadoop.mapreduce.lib.output.FileOutputFormat.setOutputPath(job, hadoop.fs.Path(url + "/counts"))
    with holder_of(cluster, fs, hadoop, "/words/0") as kill:
        job.submit()
        until("a map task has ended", lambda: finished_maps() or job.isComplete(), seconds=120)
        kill()
        assert 0 < finished_maps() < 24, "the maps ended before the kill"
        until("the job ends", job.isComplete, seconds=300)
        assert job.isSuccessful()
    lines = (account.home / "counts/part-r-00000").read_text().splitlines()
    assert {word: int(count) for word, count in map(str.split, lines)} == expected


def test_streaming_continues_from_its_checkpoint(spark, gateway, account, url):
    for name in "first", "second":
        Client(gateway, account).create(f"/stream/in/{name}", name.encode())
        writer = spark.readStream.text(url + "/stream/in").writeStream.trigger(availableNow=True)
        writer.start(url + "/stream/out", "parquet", checkpointLocation=url + "/stream/checkpoint").awaitTermination()
    assert sorted(row.value for row in spark.read.parquet(url + "/stream/out").collect()) == ["first", "second"]


@pytest.fixture
def shell(spark, hadoop, url):
    """Runs `hadoop fs`, and returns its output."""
    jvm = spark._jvm
    conf = hadoop.conf.Configuration()
    conf.set("fs.defaultFS", url)
    conf.set("fs.trash.interval", "60")

    def shell(line, code=0):
        words = line.split()
        args = spark.sparkContext._gateway.new_array(jvm.java.lang.String, len(words))
        for index, word in enumerate(words):
            args[index] = word
        output, system = jvm.java.io.ByteArrayOutputStream(), jvm.java.lang.System
        streams, capture = (system.out, system.err), jvm.java.io.PrintStream(output, True)
        system.setOut(capture)
        system.setErr(capture)
        try:
            result = hadoop.fs.FsShell(conf).run(args)
        finally:
            system.setOut(streams[0])
            system.setErr(streams[1])
        assert result == code, f"{line}: {output.toString()}"
        return output.toString()

    return shell


def test_fs_shell(shell, account, url, tmp_path):
    home = account.home / "shell"
    (tmp_path / "in").write_text("hello\n")
    shell("-mkdir -p /shell/a/b")
    shell(f"-put {tmp_path}/in /shell/a/f")
    assert "File exists" in shell(f"-put {tmp_path}/in /shell/a/f", 1)
    shell(f"-appendToFile {tmp_path}/in /shell/a/f")
    shell("-truncate 8 /shell/a/f")
    shell("-chmod 640 /shell/a/f")
    shell(f"-chown {account.name}:{account.uid} /shell/a/f")
    shell("-setrep 2 /shell/a/f")
    assert shell("-ls /shell/a/f").split()[:5] == ["-rw-r-----", "2", account.name, account.name, "8"]
    shell("-cp -p /shell/a /shell/copy")
    shell("-mv /shell/copy /shell/a/b")
    shell("-touchz /shell/empty")
    assert shell("-cat /shell/a/b/*/f") == shell("-tail /shell/a/f") == "hello\nhe"
    assert shell("-find /shell -name f").split() == ["/shell/a/b/copy/f", "/shell/a/f"]
    assert shell("-count /shell").split() == ["5", "3", "16", "/shell"]
    assert shell("-count -u /shell").split()[:2] == ["none", "inf"]
    assert shell("-du -s /shell").split()[0] == "16" and url in shell("-df /")
    assert "user::rw-" in shell("-getfacl /shell/a/f")
    shell("-createSnapshot /shell s")
    shell("-rm -r /shell/a")
    assert (account.home / "user" / account.name / ".Trash/Current/shell/a/f").exists()
    shell(f"-get /shell/.snapshot/s/a/f {tmp_path}/out")
    assert (tmp_path / "out").read_text() == "hello\nhe"
    shell("-deleteSnapshot /shell s")
    shell("-rm -skipTrash /shell/empty")
    shell("-rmdir /shell")
    shell("-expunge -immediate")
    assert not home.exists() and os.listdir(account.home / "user" / account.name / ".Trash") == []


def test_fs_shell_with_checksums_acls_and_attributes(shell, cluster, gateway, account):
    other, web = cluster.account(), Client(gateway, account)
    data = random.randbytes(513)
    for size, algorithm in (0, "MD5-of-0MD5-of-0CRC32"), (513, "MD5-of-0MD5-of-512CRC32C"):
        web.create(f"/meta/{size}", data[:size])
        assert shell(f"-checksum /meta/{size}").split()[1] == algorithm
    shell(f"-chown {account.name}:{account.name} /meta/513")
    shell(f"-setfacl -R -m user:{other.name}:rw-,group:users:r--,user:54321:r-- /meta")
    shell("-setfacl -m default:group:users:r-x /meta")
    shell("-setfacl -x user:54321 /meta/513")
    shell("-setfattr -n user.colour -v blue /meta/513")
    shell("-setfattr -n user.empty /meta/513")
    shell("-cp -ptopax /meta /meta-copy")
    assert shell("-ls /meta-copy/513").split()[0] == "-rw-rw-r--+"
    entries = ["user::rw-", f"user:{other.name}:rw-", "group::r--", "group:users:r--", "mask::rw-", "other::r--"]
    assert shell("-getfacl /meta-copy/513").split()[9:] == entries
    assert "default:group:users:r-x" in shell("-getfacl /meta-copy")
    assert sorted(shell("-getfattr -d /meta-copy/513").split()[3:]) == ['user.colour="blue"', "user.empty"]
    shell("-setfattr -x user.colour /meta/513")
    assert "has no attribute user.colour" in shell("-getfattr -n user.colour /meta/513", 1)
    shell("-setfacl -k /meta")
    shell("-setfacl --set user::rwx,group::r-x,other::---,user:root:r-- /meta")
    shell("-setfacl -R -b /meta")
    assert "+" not in shell("-ls -d /meta /meta/513")
    shell("-concat /meta/513 /meta/0 /meta-copy/513")
    assert web.read("/meta/513") == 2 * data and web.names("/meta") == ["513"]


def test_the_calls_of_a_job_submission(hadoop, fs, account):
    path, permission = hadoop.fs.Path("/staging/job.split"), hadoop.fs.permission.FsPermission("600")
    stream = fs.create(path)
    fs.setPermission(path, permission)
    assert fs.setReplication(path, 10)
    stream.writeBytes("splits")
    stream.close()
    status = fs.getFileStatus(path)
    assert status.getPermission().equals(permission) and status.getReplication() >= 3
    assert status.getOwner() == hadoop.security.UserGroupInformation.getCurrentUser().getShortUserName()
    assert fs.listStatusIterator(path.getParent()).next().getLen() == 6
    with pytest.raises(Py4JJavaError, match="hadoop.fs.FileAlreadyExistsException"):
        fs.create(path, False)
    fs.createSnapshot(path.getParent())
    assert [it.getFullPath().getParent().getName() for it in fs.getSnapshotListing(path.getParent())] == [".snapshot"]
    assert fs.getServerDefaults().getBlockSize() == status.getBlockSize()

    until("the replicas are added", lambda: len(fs.getFileBlockLocations(path, 0, 6)[0].getNames()) == status.getReplication())
    # Makes the client send the request of Hadoop 3.3.
    current = list(fs.getFileBlockLocations(path, 0, 6)[0].getNames())
    is_current = fs.getClass().getDeclaredField("isServerHCFSCompatible")
    is_current.setAccessible(True)
    is_current.setBoolean(fs, False)
    assert sorted(fs.getFileBlockLocations(path, 0, 6)[0].getNames()) == sorted(current) != []
