"""`dfs dev up --gateway` and `dfs dev env`, and who may manage accounts."""

import json
import os
import re
import shutil
import tempfile
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import boto3
import pytest
from harness import BIN, Cluster, run

OWNER, STRANGER = 31100, 31101
VARIABLES = ["DFS_MASTER", "AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION", "AWS_DEFAULT_REGION", "DFS_WEBHDFS_URL", "HADOOP_TOKEN_FILE_LOCATION", "DFS_WEB_URL", "DFS_WEB_USER", "DFS_WEB_PASSWORD"]


def evaluated(exports):
    """Returns the variables that a shell has after it has run the exports."""
    printed = run("sh", "-ec", f"{exports}\nenv -0", env={"PATH": os.defpath}).stdout
    variables = dict(entry.split("=", 1) for entry in printed.split("\0") if entry)
    return {name: variables[name] for name in VARIABLES}


def s3(env):
    keys = {"aws_access_key_id": env["AWS_ACCESS_KEY_ID"], "aws_secret_access_key": env["AWS_SECRET_ACCESS_KEY"]}
    return boto3.client("s3", endpoint_url=env["AWS_ENDPOINT_URL"], region_name=env["AWS_REGION"], **keys)


def fetch(url):
    with urllib.request.urlopen(url, timeout=30) as response:
        return response.read()


def over_webhdfs(env, path):
    base, token = env["DFS_WEBHDFS_URL"].replace("webhdfs:", "http:"), "{AWS_ACCESS_KEY_ID}:{AWS_SECRET_ACCESS_KEY}".format(**env)
    return fetch(f"{base}/webhdfs/v1{path}?op=OPEN&delegation={token}")


def log_in(env):
    login = json.dumps({"name": env["DFS_WEB_USER"], "password": env["DFS_WEB_PASSWORD"]}).encode()
    headers = {"Content-Type": "application/json", "Origin": env["DFS_WEB_URL"]}
    fetch(urllib.request.Request(env["DFS_WEB_URL"] + "/api/session", login, headers))


@contextmanager
def ordinary_users():
    """Yields a directory of OWNER, and a function that runs a program as any user. The build may be private to root."""
    with tempfile.TemporaryDirectory(dir=os.environ.get("TMPDIR", "/var/tmp")) as name:
        top = Path(name)
        top.chmod(0o755)
        os.chown(top, OWNER, OWNER)
        for program in ["dfs", "dfs-master", "dfs-chunkserver", "dfs-gateway"]:
            try:
                os.link(BIN / program, top / program)
            except OSError:
                shutil.copy(BIN / program, top)

        def as_user(uid, program, *args, **options):
            env = {"DFS_STATE_DIR": str(top / "state")}
            return run(top / program, *args, user=uid, group=uid, extra_groups=[], cwd=top, env=env, **options)

        yield top, as_user


def test_ordinary_user_runs_a_gateway_that_others_cannot_manage():
    with ordinary_users() as (top, as_user):

        def dev(command, *args, uid=OWNER, **options):
            return as_user(uid, "dfs", "dev", command, "--dir", top / "it's $here", *args, **options)

        try:
            dev("up", "--open", "--servers", 1, "--replicas", 1)
            assert "dfs dev up --gateway" in dev("env", check=False).stderr
            dev("down")
            summary = dev("up", "--gateway").stdout
            env, master = evaluated(dev("env").stdout), dev("addr").stdout.strip()
            assert env["DFS_MASTER"] == master
            assert env == json.loads(dev("env", "--json").stdout)
            assert re.fullmatch(r"http://127\.0\.0\.1:\d+", env["AWS_ENDPOINT_URL"])
            assert env["DFS_WEB_URL"] in summary and "dfs dev env" in summary and env["DFS_WEB_PASSWORD"] not in summary
            token = Path(env["HADOOP_TOKEN_FILE_LOCATION"])
            assert env["DFS_WEBHDFS_URL"].removeprefix("webhdfs://").encode() in token.read_bytes()
            assert all(path.stat().st_mode & 0o077 == 0 for path in [token.parent, *token.parent.iterdir()])
            s3(env).create_bucket(Bucket="bucket")
            s3(env).put_object(Bucket="bucket", Key="key", Body=b"data")
            log_in(env)

            assert "Permission denied" in dev("env", uid=STRANGER, check=False).stderr
            for group, *words in [("user", "add", "x", "--uid", 0), ("key", "create", "dev"), ("share", "list")]:
                refused = as_user(STRANGER, "dfs", group, "--master", master, *words, check=False)
                assert refused.returncode == 1 and "requires root or an admin credential" in refused.stderr

            dev("down")
            dev("up")
            assert evaluated(dev("env").stdout) == env
            assert over_webhdfs(env, "/bucket/key") == b"data"

            dev("stop", "gateway")
            as_user(OWNER, "dfs", "--master", master, "user", "remove", "dev")
            dev("start", "gateway")
            assert over_webhdfs(evaluated(dev("env").stdout), "/bucket/key") == b"data"
        finally:
            dev("down", check=False)


def test_gateway_of_a_secure_group():
    with Cluster("--gateway", "--secure", "--masters", 3) as cluster, ordinary_users() as (top, as_user):

        def gateway():
            return next(member for member in json.loads(cluster.dev("status", "--json")) if member["name"] == "gateway")

        env = evaluated(cluster.dev("env"))
        s3(env).create_bucket(Bucket="bucket")
        s3(env).put_object(Bucket="bucket", Key="key", Body=b"data")
        assert (cluster.mount / "bucket/key").read_bytes() == b"data"
        assert (gateway()["state"], "http://" + gateway()["address"]) == ("running", env["DFS_WEB_URL"])
        assert fetch(f"http://{cluster.dev('admin', 'gateway').strip()}/readyz").strip() == b"ok"

        for role, allowed in [("admin", True), ("client", False)]:
            credential = top / f"{role}.credential"
            cluster.dfs("join", "--token-file", "-", "--credential", credential, input=cluster.dfs("token", "create", "--role", role).stdout)
            command = ["--master", cluster.master, "--credential", credential, "user", "show", "dev"]
            assert (as_user(OWNER, "dfs", *command, check=False).returncode == 0) == allowed, role
            assert env["AWS_ACCESS_KEY_ID"] in run(BIN / "dfs", *command, env=cluster.env).stdout
        assert env["AWS_ACCESS_KEY_ID"] in cluster.dfs("key", "list").stdout

        cluster.dev("kill", "gateway")
        assert gateway()["state"] == "stopped"
        with pytest.raises(OSError, match="refused"):
            fetch(env["DFS_WEB_URL"])
        cluster.dev("start", "gateway")
        assert evaluated(cluster.dev("env")) == env
        assert over_webhdfs(env, "/bucket/key") == b"data"
