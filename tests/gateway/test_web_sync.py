"""The file browser beside the other interfaces, and the guide's commands for rclone."""

import os
import re
from pathlib import Path

import requests
from harness import run
from web_client import Web

GUIDE = Path(__file__).parents[2] / "docs/guide/browser.md"


def test_every_interface_sees_a_change_at_once(gateway, second_gateway, account):
    web, s3 = Web.login(gateway, account), second_gateway.s3(account)
    hdfs, auth = f"{second_gateway.webhdfs_url}/webhdfs/v1/files/f", (account.key, account.secret)
    writers = [
        lambda data: web.put("files/f", data, conflict="replace"),
        lambda data: s3.put_object(Bucket="files", Key="f", Body=data),
        (account.home / "files/f").write_bytes,
    ]
    for number, write in enumerate(writers * 2):
        data = os.urandom(1000 + number)
        write(data)
        assert web.read("files/f") == data and web.get("list", path="files")["entries"][0]["size"] == len(data)
        assert s3.get_object(Bucket="files", Key="f")["Body"].read() == data
        assert requests.get(hdfs, params={"op": "OPEN"}, auth=auth, timeout=60).content == data
        assert (account.home / "files/f").read_bytes() == data


def test_rclone_commands_of_the_guide(gateway, account, tmp_path):
    configure, sync, merge, bisync = re.findall(r"```text\n(rclone .*?)```", GUIDE.read_text(), re.DOTALL)
    env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true", "AWS_REGION": "us-east-1"}
    env |= {"AWS_ENDPOINT_URL": gateway.s3_url, "AWS_ACCESS_KEY_ID": account.key, "AWS_SECRET_ACCESS_KEY": account.secret}
    web, local = Web.login(gateway, account), tmp_path / "Documents"

    def execute(block):
        run("bash", "-ec", block, env=env)
        here = {str(path.relative_to(local)): path.read_bytes() for path in local.rglob("*") if path.is_file()}
        assert here == {name: data for name, data in web.zip("documents").items() if not name.endswith("/")}
        return here

    (local / "sub").mkdir(parents=True)
    execute(configure)
    for name in ("sub/a", "both", "removed", "unchanged", "unchanged too"):
        (local / name).write_bytes(b"first")
    web.put("documents/stray", b"only in dfs")
    assert "stray" not in execute(sync)
    web.put("documents/merged", b"from the browser")
    assert "merged" in execute(merge)

    web.put("documents/sub/a", b"changed in the browser", conflict="replace")
    web.put("documents/both", b"browser", conflict="replace")
    (local / "both").write_bytes(b"changed locally")
    (local / "removed").unlink()
    files = execute(bisync)
    assert files["sub/a"] == b"changed in the browser" and "removed" not in files
    assert {files["both.conflict1"], files["both.conflict2"]} == {b"browser", b"changed locally"}
    assert "/documents/removed" in [row["path"] for row in web.get("trash")["entries"]]
    assert execute(bisync) == files
