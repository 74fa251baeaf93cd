"""Real clients, starting with the examples in the guide."""

import os
import random
import re
import shutil
import sys
from pathlib import Path

import pytest
import requests
from harness import run
from s3_support import MIB, Bucket, unique_name

GUIDE = "".join((Path(__file__).parents[2] / "docs/guide" / page).read_text() for page in ["s3.md", "s3-buckets.md"])

from_conda_forge = pytest.mark.skipif(not shutil.which("s5cmd"), reason="s5cmd and mc are installed with micromamba, which is missing")


def files(directory):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


class Shell:
    """Runs commands with an account's key, in a directory that has the guide's `photos`."""

    def __init__(self, gateway, account, directory):
        self.dir, self.photos = directory, directory / "photos"
        (self.photos / "trip ü+").mkdir(parents=True)
        # The largest is above the AWS CLI's threshold for multipart uploads.
        for name, size in [("empty", 0), ("trip ü+/a&b.jpg", 1000), ("large.raw", 9 * MIB)]:
            (self.photos / name).write_bytes(random.randbytes(size))
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "RCLONE_", "XDG_"))}
        self.env |= {
            "HOME": str(directory),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": gateway.s3_url,
            "AWS_ACCESS_KEY_ID": account.key,
            "AWS_SECRET_ACCESS_KEY": account.secret,
            "AWS_DEFAULT_REGION": "us-east-1",
            "MC_UPDATE": "off",
            "RESTIC_PASSWORD": "a password for tests",
        }

    def sh(self, script):
        return run("bash", "-euc", script, env=self.env, cwd=self.dir).stdout

    def python(self, script, *arguments):
        return run(sys.executable, "-c", script, *arguments, env=self.env, cwd=self.dir).stdout

    def example(self, heading):
        language, script = re.search(rf"^### {heading}\n.*?```(\w+)\n(.*?)```", GUIDE, re.DOTALL | re.MULTILINE).groups()
        return self.python(script) if language == "python" else self.sh(script)


@pytest.fixture
def shell(gateway, account, tmp_path):
    return Shell(gateway, account, tmp_path)


def test_aws_cli(shell, account):
    output = shell.example("AWS CLI")
    assert "2026/trip ü+/a&b.jpg" in output
    assert requests.get(output.split()[-1]).content == (shell.photos / "large.raw").read_bytes()
    assert files(account.home / "photos/2026") == files(shell.photos)
    shell.sh("aws s3 mv --recursive s3://photos/2026 s3://photos/moved; aws s3 sync s3://photos/moved back")
    assert files(shell.dir / "back") == files(shell.photos)
    assert os.listdir(account.home / "photos") == ["moved"]
    shell.sh("aws s3 rb --force s3://photos")
    assert os.listdir(account.home) == []


def test_boto3(shell):
    assert requests.get(shell.example("boto3").strip()).content == b"hello"


def test_boto3_sends_trailing_checksums_over_tls(cluster, account, tmp_path):
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test"
    run(*command.split(), "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", key, "-out", certificate)
    gateway = cluster.gateway("--tls-cert", certificate, "--tls-key", key)
    bucket, data = Bucket(gateway, account, verify=str(certificate)), random.randbytes(2 * MIB + 1)
    trailers = []
    bucket.s3.meta.events.register("before-send", lambda request, **_: trailers.append(request.headers.get("X-Amz-Trailer")))
    bucket.put("key", data, ContentEncoding="br")
    assert trailers == [b"x-amz-checksum-crc32"]
    reply = bucket.get_object(Key="key")
    assert (reply["ContentEncoding"], "ChecksumCRC32" in reply, reply["Body"].read() == data) == ("br", True, True)
    gateway.stop()


def test_rclone(shell, account):
    shell.example("rclone")
    assert files(account.home / "albums/2026") == files(shell.photos)
    (shell.photos / "empty").unlink()
    (shell.photos / "large.raw").write_bytes(random.randbytes(6 * MIB))
    shell.sh("rclone sync --s3-upload-cutoff 5M photos dfs:albums/2026; rclone move dfs:albums/2026 dfs:albums/moved")
    (account.home / "albums/moved/from-mount").write_bytes(b"data")
    assert "ERROR" not in shell.sh("rclone sync dfs:albums/moved back; rclone purge dfs:albums 2>&1")
    assert files(shell.dir / "back") == {**files(shell.photos), "from-mount": b"data"}
    assert os.listdir(account.home) == []


def test_s3cmd(gateway, cluster, tmp_path):
    account = cluster.account("--allow-public")
    shell = Shell(gateway, account, tmp_path)
    assert f"ACL:       {account.name}: FULL_CONTROL" in shell.example("s3cmd")
    assert files(account.home / "photos/2026") == files(shell.photos)
    shell.sh("s3cmd --no-ssl mv --recursive s3://photos/2026/ s3://photos/moved/; s3cmd --no-ssl sync s3://photos/moved/ back/")
    assert files(shell.dir / "back") == files(shell.photos)
    assert requests.get(shell.sh("s3cmd --no-ssl signurl s3://photos/moved/empty +60").strip()).status_code == 200
    for option, status in [("--acl-public", 200), ("--acl-private", 403)]:
        shell.sh(f"s3cmd --no-ssl setacl {option} s3://photos/moved/empty")
        assert requests.get(f"{gateway.s3_url}/photos/moved/empty").status_code == status
    shell.sh("s3cmd --no-ssl expire --expiry-days 9 s3://photos; s3cmd --no-ssl rb --recursive --force s3://photos")
    assert os.listdir(account.home) == []


@from_conda_forge
def test_s5cmd(shell, account):
    (shell.photos / "a b").write_text("with a space")
    (shell.photos / "a+b").write_text("with a plus")
    shell.example("s5cmd")
    assert (os.listdir(account.home / "photos"), files(account.home / "photos/2026")) == (["2026"], files(shell.photos))


@from_conda_forge
def test_mc(gateway, cluster, tmp_path):
    account, name = cluster.account("--allow-public"), unique_name()
    shell = Shell(gateway, account, tmp_path)
    (shell.photos / "empty").chmod(0o600)
    shell.example("mc")
    shell.sh(f"mc mb dfs/{name}; mc mirror -a dfs/photos/2026 dfs/{name}/pub; mc mirror -a dfs/{name}/pub back")
    assert files(account.home / "photos/2026") == files(shell.dir / "back") == files(shell.photos)
    assert (shell.dir / "back/empty").stat().st_mode & 0o777 == 0o600
    shell.sh(f"mc anonymous set download dfs/{name}/pub; mc ilm rule add --expire-days 9 --prefix pub/ dfs/{name}")
    assert requests.get(f"{gateway.s3_url}/{name}/pub/empty").status_code == 200
    assert "two" in shell.sh(f"mc tag set dfs/{name}/pub/empty one=two; mc tag list dfs/{name}/pub/empty; mc stat dfs/{name}")
    shell.sh(f"mc anonymous set none dfs/{name}/pub; MC_REGION=Home-Lab mc cp photos/large.raw dfs/photos/again")
    assert requests.get(f"{gateway.s3_url}/{name}/pub/empty").status_code == 403
    shell.sh(f"mc rb --force dfs/photos dfs/{name}")
    assert os.listdir(account.home) == []


def test_s3fs(shell, gateway, account):
    bucket = Bucket(gateway, account)
    bucket.put("implicit/key", b"data")
    shell.example("s3fs")
    try:
        shell.sh("cp -a photos bucket/new; mv bucket/new bucket/moved; echo more >> bucket/implicit/key")
        assert files(shell.dir / "bucket/moved") == files(bucket.dir / "moved") == files(shell.photos)
        assert bucket.get("implicit/key") == b"datamore\n"
        shell.sh("rm -r bucket/moved")
        assert os.listdir(bucket.dir) == ["implicit"]
    finally:
        run("umount", shell.dir / "bucket")


def test_the_guide_to_bucket_settings(gateway, cluster, tmp_path):
    bucket = Bucket(gateway, cluster.account("--allow-public"), name="site")
    shell = Shell(gateway, bucket.account, tmp_path)
    assert f"content-length: {9 * MIB}" in shell.example("Open a prefix")
    assert "access-control-allow-origin: https://app.example.com" in shell.example("Allow an origin")
    assert (shell.example("Sign a form"), bucket.get("uploads/note.txt")) == ("204\n", b"hello")
    assert "scratch" in shell.example("Expire old objects")


def test_restic(shell):
    assert "no errors were found" in shell.example("restic")
    shell.sh('restic -r "s3:$AWS_ENDPOINT_URL/backups" restore latest --target back')
    assert files(shell.dir / "back/photos") == files(shell.photos)


def test_pyarrow(shell, account):
    assert shell.example("pyarrow").strip() == "3"
    assert sorted(os.listdir(account.home / "tables/sales")) == ["year=2025", "year=2026"]
    script = """
import os, pathlib, pyarrow.fs
s3 = pyarrow.fs.S3FileSystem(endpoint_override=os.environ["AWS_ENDPOINT_URL"], region="us-east-1")
data = pathlib.Path("photos/large.raw").read_bytes()
with s3.open_output_stream("tables/large") as stream:
    stream.write(data + data)
s3.move("tables/large", "tables/moved")
s3.delete_dir("tables/sales")
"""
    shell.python(script)
    assert os.listdir(account.home / "tables") == ["moved"]
    assert (account.home / "tables/moved").read_bytes() == (shell.photos / "large.raw").read_bytes() * 2


def test_concurrent_delta_lake_appends_lose_nothing(shell, gateway, second_gateway, account):
    Bucket(gateway, account)
    assert shell.example("Delta Lake").strip() == "0"
    script = """
import sys, pyarrow as pa
from concurrent.futures import ThreadPoolExecutor
from deltalake import CommitProperties, DeltaTable, QueryBuilder, write_deltalake
def options(number):
    return {"allow_http": "true", "endpoint_url": sys.argv[1 + number % 2]}
def append(number):
    write_deltalake("s3://data/events", pa.table({"id": [number]}), mode="append", storage_options=options(number),
                    commit_properties=CommitProperties(max_commit_retries=100))
with ThreadPoolExecutor(6) as pool:
    list(pool.map(append, range(3, 21)))
table = DeltaTable("s3://data/events", storage_options=options(0))
rows = QueryBuilder().register("events", table).execute("select id from events order by id").read_all()
print(table.version(), rows["id"].to_pylist())
"""
    del shell.env["AWS_ENDPOINT_URL"]
    assert shell.python(script, gateway.s3_url, second_gateway.s3_url).strip() == f"18 {list(range(1, 21))}"
