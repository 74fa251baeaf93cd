"""The audit log names the access key, link or login of a gateway's request."""

import json

from harness import Cluster, until
from web_client import Web
from webhdfs_client import Client


def test_each_change_names_its_key_link_or_login():
    with Cluster("--servers", 1, "--replicas", 1, "--", "master", "--audit-log", "audit") as cluster:
        gateway, account = cluster.gateway(), cluster.account()
        second = cluster.key(account)
        s3, hadoop, web = gateway.s3(account), Client(gateway, second), Web.login(gateway, account)
        s3.create_bucket(Bucket="bucket")
        s3.put_object(Bucket="bucket", Key="object", Body=b"x")
        gateway.s3(second).delete_object(Bucket="bucket", Key="object")
        hadoop.create("/bucket/table")
        hadoop.ok("PUT", "/bucket", "CREATESNAPSHOT", snapshotname="one")
        web.put("bucket/page", b"x")
        link, visitor = web.share("bucket", upload=True)
        visitor.put("gift", b"x")
        (account.home / "last").mkdir()

        def complete_log():
            text = "".join(path.read_text() for path in sorted(cluster.dir.glob("cluster/master*/audit/*.jsonl")))
            return '/last"' in text and text.endswith("\n") and text

        text, home = until("the last change is logged", complete_log), f"/home/{account.name}"
        lines = [line for line in map(json.loads, text.splitlines()) if "step" in line]
        named = {(line["op"], line.get("message", line["path"]).replace(home, ""), line.get("via")) for line in lines}
        expected = {
            ("mkdir", "/bucket", f"key:{account.key}"),
            ("create", "/bucket/object", f"key:{account.key}"),
            ("unlink", "/bucket/object", f"key:{second.key}"),
            ("create", "/bucket/table", f"key:{second.key}"),
            ("snapshot-create", "/bucket/.snapshots/one", f"key:{second.key}"),
            ("command", "snapshot create /bucket one", f"key:{second.key}"),
            ("create", "/bucket/page", f"user:{account.name}"),
            ("create", "/bucket/gift", f"link:{link['id']}"),
            ("mkdir", "/last", None),
        }
        assert expected - named == set(), named
        assert not any(secret in text for secret in (account.secret, second.secret, link["url"].split("/")[-1]))
