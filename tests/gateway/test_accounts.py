"""`dfs user` and `dfs key`: their records, the accounts' roots, passwords, and the effect on a running gateway."""

import base64
import json
import os
import pty
import re
import select
import shutil
import stat
import subprocess
import termios
import urllib.error
import urllib.request

import pytest
from harness import BIN, PASSWORD, run, until


def report(cluster, *args, **options):
    return json.loads(cluster.dfs("--json", *args, **options).stdout)


def refusal(cluster, *args, **options):
    result = cluster.dfs(*args, check=False, **options)
    assert result.returncode in (1, 2) and not result.stdout, result
    return result.stderr


def record(cluster, name):
    return json.loads((cluster.mount / ".dfs-gateway/users" / name).read_text())


def owner_and_mode(path):
    found = path.stat()
    return found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)


def works(gateway, key, secret):
    request = urllib.request.Request(f"{gateway.webhdfs_url}/webhdfs/v1/?op=GETFILESTATUS")
    request.add_header("Authorization", "Basic " + base64.b64encode(f"{key}:{secret}".encode()).decode())
    try:
        with urllib.request.urlopen(request, timeout=30):
            return True
    except urllib.error.HTTPError as error:
        assert error.code in (401, 403), error.read()
        return False


def test_defaults_and_changes(cluster):
    added = report(cluster, "user", "add", "plain", "--uid", 31000)
    expected = {"name": "plain", "uid": 31000, "gid": 31000, "groups": [], "root": "/home/plain", "has_password": False, "keys": []}
    assert added == {**expected, "allow_public": False, "created": added["created"]}
    assert owner_and_mode(cluster.mount / "home/plain") == (31000, 31000, 0o750)
    assert "already exists" in refusal(cluster, "user", "add", "plain", "--uid", 1, "--root", "/never")
    assert not (cluster.mount / "never").exists()

    changed = report(cluster, "user", "set", "plain", "--gid", "root", "--groups", "7,root,7", "--root", "//deep/./er/home/")
    assert changed == {**added, "gid": 0, "groups": [0, 7], "root": "/deep/er/home"}
    assert owner_and_mode(cluster.mount / "deep/er") == (0, 0, 0o755)
    assert owner_and_mode(cluster.mount / "deep/er/home") == (31000, 0, 0o750)
    assert changed == report(cluster, "user", "show", "plain")
    assert re.search(r"(?m)^plain +31000 +0 +0,7 +/deep/er/home +none +0 ", cluster.dfs("user", "list").stdout)
    assert report(cluster, "user", "set", "plain", "--groups", "")["groups"] == []
    assert "--uid" in refusal(cluster, "user", "set", "plain")
    for command in [("user", "show"), ("user", "remove"), ("user", "passwd"), ("key", "create"), ("key", "list")]:
        assert "there is no account ../users/plain" in refusal(cluster, *command, "../users/plain")


def test_limits_of_names_ids_and_groups(cluster):
    def groups(count):
        return ",".join(map(str, range(50000, 50000 + count)))

    longest = report(cluster, "user", "add", "n" * 128, "--uid", 2**32 - 2, "--groups", groups(1024))
    assert len(longest["groups"]) == 1024
    for name in ["n" * 129, "", ".hidden", "-dash", "a/b", "é"]:
        assert "invalid account name" in refusal(cluster, "user", "add", "--uid", 1, "--", name)
    assert "4294967294" in refusal(cluster, "user", "add", "limits", "--uid", 2**32 - 1)
    assert "at most 1024" in refusal(cluster, "user", "add", "limits", "--uid", 1, "--groups", groups(1025))


def test_existing_root_is_left_alone(cluster):
    (cluster.mount / "existing").mkdir()
    (cluster.mount / "existing").chmod(0o755)
    assert "cannot list or write" in cluster.dfs("user", "add", "guest", "--uid", 31001, "--root", "/existing").stderr
    assert owner_and_mode(cluster.mount / "existing") == (0, 0, 0o755)


def test_unusable_roots_are_refused(cluster):
    top = cluster.mount / "unusable"
    (top / "locked").mkdir(parents=True)
    (top / "locked").chmod(0o700)
    (top / "file").touch()
    (top / "link").symlink_to(".")
    reasons = {
        "relative": "path from the cluster's root",
        "/unusable/../home": "without `..`",
        "/unusable/file": "not a directory",
        "/unusable/link/home": "/unusable/link is a symlink",
        "/unusable/locked/home": "search permission",
        "/.dfs-gateway": "state directory",
        "/.dfs-gateway/users/home": "state directory",
    }
    for root, reason in reasons.items():
        assert reason in refusal(cluster, "user", "add", "homeless", "--uid", 31002, "--root", root), root
    assert sorted(os.listdir(top)) == ["file", "link", "locked"] and not os.listdir(top / "locked")
    assert "no account" in refusal(cluster, "user", "show", "homeless")


def test_passwords_from_standard_input(cluster, account):
    passwd = ["user", "passwd", account.name]
    hashes = {record(cluster, account.name)["password"]}
    for password in ["é" * 8, "x" * 1024]:
        shown = cluster.dfs("--json", *passwd, "--password-stdin", input=password + "\r\n").stdout
        hashes.add(record(cluster, account.name)["password"])
        assert "argon2" not in shown
    assert len(hashes) == 3 and all(stored.startswith("$argon2id$") for stored in hashes)
    before = record(cluster, account.name)
    for password, reason in [("", "too short"), ("é" * 7, "too short"), ("x" * 1025, "too long"), ("x" * 8 + "\0", "control")]:
        assert reason in refusal(cluster, *passwd, "--password-stdin", input=password)
    assert "--password-stdin" in refusal(cluster, *passwd, input=PASSWORD)
    assert record(cluster, account.name) == before
    assert not report(cluster, *passwd, "--delete")["has_password"]


@pytest.mark.parametrize(
    ("answers", "message"),
    [(["typed secret\n", "typed secret\n"], "password  set"), (["typed secret\n", "typed other\n"], "differ"), (["typed\x03"], "cancelled")],
)
def test_terminal_prompt_hides_the_password(cluster, account, answers, message):
    before = record(cluster, account.name)["password"]
    controller, terminal = pty.openpty()
    screen = bytearray()

    def shows(text):
        while select.select([controller], [], [], 0)[0]:
            screen.extend(os.read(controller, 4096))
        return text.encode() in screen

    command = [BIN / "dfs", "--master", cluster.master, "user", "passwd", account.name]
    process = subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, env=cluster.env)
    try:
        for prompt, answer in zip(["New password: ", "Repeat it: "], answers, strict=False):
            until(prompt, lambda prompt=prompt: shows(prompt))
            os.write(controller, answer.encode())
        changed = process.wait(30) == 0
        until(message, lambda: shows(message))
        assert b"typed" not in screen
        assert termios.tcgetattr(terminal)[3] & termios.ECHO
    finally:
        process.kill()
        os.close(controller)
        os.close(terminal)
    assert changed == (message == "password  set") == (record(cluster, account.name)["password"] != before)


def test_revocation_and_removal_end_access(cluster, gateway, account):
    second = report(cluster, "key", "create", account.name)
    second = second["access_key_id"], second["secret_access_key"]
    listed = cluster.dfs("--json", "key", "list", account.name).stdout
    assert {key["access_key_id"] for key in json.loads(listed)} == {account.key, second[0]}
    assert account.secret not in listed + cluster.dfs("key", "list").stdout
    assert works(gateway, *second)
    cluster.dfs("key", "revoke", second[0])
    until("the revoked key is refused", lambda: not works(gateway, *second))
    assert "no access key" in refusal(cluster, "key", "revoke", second[0])
    assert works(gateway, account.key, account.secret)

    (account.home / "kept").write_text("kept")
    cluster.dfs("user", "remove", account.name)
    assert not (cluster.mount / ".dfs-gateway/keys" / account.key).exists()
    assert report(cluster, "user", "add", account.name, "--uid", account.uid)["keys"] == []
    until("the removed account's key is refused", lambda: not works(gateway, account.key, account.secret))
    assert (account.home / "kept").read_text() == "kept"


def test_token_file_is_private_and_an_undelivered_key_is_dropped(cluster, account, tmp_path):
    token, create = tmp_path / "token", ["key", "create", account.name]
    token.write_text("old")
    key = report(cluster, *create, "--hadoop", token, "--service", "127.0.0.1:9871")
    assert stat.S_IMODE(token.stat().st_mode) == 0o600
    assert token.read_bytes().startswith(b"HDTS") and b"127.0.0.1:9871" in token.read_bytes()
    assert "HOST:PORT" in refusal(cluster, *create, "--hadoop", token, "--service", "127.0.0.1")
    assert "not a regular file" in refusal(cluster, *create, "--hadoop", tmp_path)
    assert "directory does not exist" in refusal(cluster, *create, "--hadoop", tmp_path / "missing/token")
    with open("/dev/full", "w") as full:
        command = [BIN / "dfs", "--master", cluster.master, *create]
        lost = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, env=cluster.env, timeout=60, check=False)
    assert lost.returncode == 1 and b"standard output" in lost.stderr
    assert set(report(cluster, "user", "show", account.name)["keys"]) == {account.key, key["access_key_id"]}


def test_group_shares_a_root_with_a_default_acl(cluster, gateway):
    run("install", "-d", "-g", 500, "-m", 2770, cluster.mount / "team")
    run("setfacl", "-d", "-m", "g::rwx", cluster.mount / "team")
    first, second = (gateway.s3(cluster.account("--groups", 500, root="/team")) for _ in range(2))
    first.create_bucket(Bucket="shared")
    first.put_object(Bucket="shared", Key="dir/file", Body=b"first")
    for key in ["dir/file", "dir/other"]:
        second.put_object(Bucket="shared", Key=key, Body=b"second")
        assert first.get_object(Bucket="shared", Key=key)["Body"].read() == b"second"


def test_sharing_a_path_on_a_mount_is_explained(cluster, account):
    command = ["share", "create", "--user", account.name, "--url", "http://localhost"]
    assert "without the mount point" in refusal(cluster, *command, f"/home/{account.name}{cluster.mount}")


def test_state_directories_are_separate(cluster, account):
    cluster.dfs("user", "add", "elsewhere", "--uid", 31003, "--state-dir", "/other")
    assert [entry["name"] for entry in report(cluster, "user", "--state-dir", "/other", "list")] == ["elsewhere"]
    assert {account.name, "elsewhere"} & {entry["name"] for entry in report(cluster, "user", "list")} == {account.name}


def test_only_dev_up_needs_the_gateway_program(cluster, tmp_path):
    alone, env = shutil.copy(BIN / "dfs", tmp_path), {"PATH": str(tmp_path)}
    assert run(alone, "--master", cluster.master, "user", "list", env=env).stdout == cluster.dfs("user", "list").stdout
    result = run(alone, "dev", "up", "--gateway", "--dir", tmp_path / "cluster", check=False, env=env)
    assert result.returncode == 1 and "install the package dfs-gateway" in result.stderr
    assert not (tmp_path / "cluster").exists()
