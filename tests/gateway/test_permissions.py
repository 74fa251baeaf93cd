"""Every interface gives an account the answer that its user gets on a mount."""

import contextlib
import itertools
import os

import pytest
import requests
from botocore.exceptions import ClientError
from harness import run
from web_client import Web

OWNER, MEMBER, NAMED, STRANGER, GROUP = 31001, 31002, 31003, 31004, 31900
# Mode and ACL of a directory, then of the file in it. Both belong to OWNER and GROUP.
DIRECTORIES = [(0o777, None), (0o1777, None), (0o750, None), (0o711, None), (0o730, None), (0o700, f"u:{NAMED}:rwx")]
FILES = [(0o666, None), (0o640, None), (0o444, None), (0o620, None), (0o600, f"u:{NAMED}:rw"), (0o666, f"u:{NAMED}:-")]
OPERATIONS = ["list", "read", "overwrite", "create", "delete"]


@contextlib.contextmanager
def acting_as(uid, groups):
    saved = os.getgroups()
    os.setgroups(groups)
    os.setegid(uid)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(saved)


def on_mount(account, groups):
    def allowed(operation, directory):
        path = account.home / "tree" / directory
        actions = {
            "list": lambda: os.listdir(path),
            "read": (path / "file").read_bytes,
            "overwrite": lambda: (path / "file").write_bytes(b"new"),
            "create": lambda: (path / "other").write_bytes(b"new"),
            "delete": (path / "file").unlink,
        }
        with acting_as(account.uid, groups), contextlib.suppress(PermissionError):
            actions[operation]()
            return True
        return False

    return allowed


def over_s3(gateway, account):
    s3 = gateway.s3(account)

    def allowed(operation, directory):
        actions = {
            "list": lambda: s3.list_objects_v2(Bucket="tree", Prefix=f"{directory}/", Delimiter="/"),
            "read": lambda: s3.get_object(Bucket="tree", Key=f"{directory}/file")["Body"].read(),
            "overwrite": lambda: s3.put_object(Bucket="tree", Key=f"{directory}/file", Body=b"new"),
            "create": lambda: s3.put_object(Bucket="tree", Key=f"{directory}/other", Body=b"new"),
            "delete": lambda: s3.delete_object(Bucket="tree", Key=f"{directory}/file"),
        }
        try:
            actions[operation]()
        except ClientError as error:
            assert error.response["Error"]["Code"] == "AccessDenied"
            return False
        return True

    return allowed


def over_webhdfs(gateway, account):
    session = requests.Session()
    session.auth = (account.key, account.secret)

    def allowed(operation, directory):
        method, rest, body = {
            "list": ("GET", "?op=LISTSTATUS", None),
            "read": ("GET", "/file?op=OPEN", None),
            "overwrite": ("PUT", "/file?op=CREATE&overwrite=true", b"new"),
            "create": ("PUT", "/other?op=CREATE", b"new"),
            "delete": ("DELETE", "/file?op=DELETE", None),
        }[operation]
        response = session.request(method, f"{gateway.webhdfs_url}/webhdfs/v1/tree/{directory}{rest}", data=body)
        assert response.status_code in (200, 201, 403), response.text
        return response.ok

    return allowed


def in_browser(gateway, account):
    web = Web.login(gateway, account)

    def allowed(operation, directory):
        path = f"/tree/{directory}"
        method, route, options = {
            "list": ("GET", "list", {"params": {"path": path}}),
            "read": ("GET", "file", {"params": {"path": f"{path}/file"}}),
            "overwrite": ("PUT", "file", {"params": {"path": f"{path}/file", "conflict": "replace"}, "data": b"new"}),
            "create": ("PUT", "file", {"params": {"path": f"{path}/other"}, "data": b"new"}),
            "delete": ("POST", "delete", {"json": {"path": f"{path}/file"}}),
        }[operation]
        response = web.send(method, route, None, **options)
        assert response.status_code in (200, 403), response.text
        return response.ok

    return allowed


def build(tree):
    """Creates a directory for each combination, and returns their names."""
    names, acls = [], {}
    for (d, of_directory), (f, of_file) in itertools.product(enumerate(DIRECTORIES), enumerate(FILES)):
        directory = tree / f"d{d}f{f}"
        directory.mkdir(parents=True)
        (directory / "file").write_bytes(b"old")
        for path, (mode, acl) in ((directory, of_directory), (directory / "file", of_file)):
            os.chown(path, OWNER, GROUP)
            path.chmod(mode)
            if acl:
                acls.setdefault(acl, []).append(path)
        names.append(directory.name)
    for acl, paths in acls.items():
        run("setfacl", "-m", acl, *paths)
    return names


def outcomes(account, allowed):
    """Returns each operation's result, and the owner, group and mode of the files that it leaves."""
    names, seen = build(account.home / "tree"), {}
    for operation, name in itertools.product(OPERATIONS, names):
        is_allowed = allowed(operation, name)
        files = {path.name: (path.stat(), path.read_bytes()) for path in (account.home / "tree" / name).iterdir()}
        state = {name: (stat.st_uid, stat.st_gid, stat.st_mode, data) for name, (stat, data) in files.items()}
        seen[operation, name] = (is_allowed, state)
    return seen


@pytest.mark.parametrize("uid", [OWNER, MEMBER, NAMED, STRANGER])
def test_modes_groups_and_acls_apply_as_on_a_mount(cluster, gateway, uid):
    groups = [GROUP] if uid == MEMBER else []
    options = ["--groups", GROUP] if groups else []
    os.umask(0o022)
    account = cluster.account(*options, uid=uid)
    expected = outcomes(account, on_mount(account, groups))
    assert {is_allowed for is_allowed, _ in expected.values()} == {True, False}
    for interface in (over_s3, over_webhdfs, in_browser):
        account = cluster.account(*options, uid=uid)
        assert outcomes(account, interface(gateway, account)) == expected, interface.__name__
