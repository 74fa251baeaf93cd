"""Starts real clusters and gateways, and creates accounts and clients for them."""

import itertools
import json
import os
import re
import shutil
import signal
import subprocess
from dataclasses import dataclass, replace
from pathlib import Path

import boto3
import botocore.config
import requests
from dev_cluster import BIN, DevCluster, new_directory, tails, until
from dev_cluster import run as run  # noqa: PLC0414 - the tests import it from here.

PASSWORD = "a password for tests"
_numbers = itertools.count(1)


@dataclass
class Account:
    name: str
    uid: int
    home: Path  # The account's root on the mount.
    key: str
    secret: str
    password: str = PASSWORD


class Cluster(DevCluster):
    """A `dfs dev` cluster with a mount. `options` go to `dfs dev up`. It is open unless they include --secure."""

    def __init__(self, *options):
        super().__init__(new_directory("dfs-gateway-test."))
        self.mount = self.dir / "mnt"
        self.gateways = []
        try:
            # Releases up to 0.5.0 have no --open, and need none.
            is_open = "--secure" not in options and "--open" in self.dev("up", "--help")
            self.up("--mount", self.mount, *(["--open"] if is_open else []), *options)
        except BaseException:
            self.close()
            raise

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if failure:
            print(self.logs())
        self.close()

    def count(self, *operations):
        """Returns how many such requests the master has served."""
        page = requests.get(f"http://{self.dev('admin', 'master').strip()}/metrics", timeout=60).text
        served = dict(re.findall(r'request_seconds_count\{op="(\w+)"\} (\d+)', page))
        assert served.keys() & set(operations), f"the master has served none of {operations}"
        return sum(int(served.get(operation, 0)) for operation in operations)

    def gateway(self, *options):
        """Starts a gateway with all three interfaces on free ports."""
        gateway = Gateway(self, options)
        self.gateways.append(gateway)
        gateway.start()
        return gateway

    def credential(self):
        """Returns the options that give a gateway a new credential of a secure cluster. The file's stem is its name."""
        name = f"gateway{next(_numbers)}"
        token, credential = self.dir / f"{name}.token", self.dir / f"{name}.credential"
        self.dfs("token", "create", "--role", "client", "--name", name, "--output", token)
        self.dfs("join", "--token-file", token, "--credential", credential)
        return "--credential", credential

    def account(self, *options, uid=None, root=None):
        """Adds an account with a password and a key. By default it has a new uid and a new, empty root."""
        number = next(_numbers)
        name, uid = f"user{number}", 20000 + number if uid is None else uid
        root = root or f"/home/{name}"
        self.dfs("user", "add", name, "--uid", uid, "--root", root, "--password-stdin", *options, input=PASSWORD + "\n")
        return self.key(Account(name, uid, self.mount / root.lstrip("/"), "", ""))

    def key(self, account, *options):
        """Returns the account with a new access key."""
        key = self.report("key", "create", account.name, *options)
        return replace(account, key=key["access_key_id"], secret=key["secret_access_key"])

    def logs(self):
        return tails(sorted([*self.dir.glob("cluster/log/*.log"), *self.dir.glob("gateway*.log")]))

    def close(self):
        for gateway in self.gateways:
            gateway.stop()
        self.dev("down", check=False)
        assert not os.path.ismount(self.mount), f"{self.mount} is still mounted"
        shutil.rmtree(self.dir)


class Gateway:
    """One `dfs-gateway` process. `s3_url`, `webhdfs_url`, `web_url` and `admin_url` are HTTP(S) URLs."""

    def __init__(self, cluster, options):
        self.cluster, self.options, self.process = cluster, options, None
        self.files = cluster.dir / f"gateway{next(_numbers)}"
        self.log = self.files.with_suffix(".log")
        self.addresses = {"s3": ":0", "webhdfs": ":0", "http": ":0"}

    def start(self):
        """Starts the process, on its previous ports if it had any."""
        urls, admin = self.files.with_suffix(".urls"), self.files.with_suffix(".admin")
        urls.unlink(missing_ok=True)
        command = [BIN / "dfs-gateway", "--master", self.cluster.master, "--url-file", urls, *self.options]
        command += ["--admin", "127.0.0.1:0", "--admin-port-file", admin]
        command += [f"--{name}={address}" for name, address in self.addresses.items()]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen([str(word) for word in command], stderr=log, env=self.cluster.env)
        until("the gateway serves", lambda: urls.exists() or self.process.poll() is not None)
        assert self.process.poll() is None, self.log.read_text()
        served = json.loads(urls.read_text())
        self.addresses = {name: url.split("//")[1] for name, url in served.items()}
        self.s3_url, self.webhdfs_url, self.web_url = served["s3"], served["webhdfs"], served["http"]
        self.admin_url = "http://" + admin.read_text().strip()

    def stop(self, how=signal.SIGTERM):
        if self.process and self.process.poll() is None:
            self.process.send_signal(how)
            try:
                self.process.wait(30)
            finally:
                self.process.kill()

    def kill(self):
        self.stop(signal.SIGKILL)

    def s3(self, account, verify=None, region="us-east-1", **config):
        """Returns a boto3 client that does not retry."""
        config = {"retries": {"total_max_attempts": 1}, "signature_version": "s3v4", **config}
        return boto3.client(
            "s3",
            endpoint_url=self.s3_url,
            aws_access_key_id=account.key,
            aws_secret_access_key=account.secret,
            region_name=region,
            verify=verify,
            config=botocore.config.Config(**config),
        )
