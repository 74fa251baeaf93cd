"""What web applications use: CORS, form uploads and public reading."""

import base64
import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from s3_support import MIB, Bucket, etag, refused, unique_name

ALL_USERS = {"Type": "Group", "URI": "http://acs.amazonaws.com/groups/global/AllUsers"}
ORIGIN = "https://app.example.com"


@pytest.fixture
def bucket(gateway, cluster):
    """Public names are shared by all accounts, so each test has its own."""
    return Bucket(gateway, cluster.account("--allow-public"), name=unique_name())


def statement(bucket, action="s3:GetObject", resource="/*", **others):
    return {"Effect": "Allow", "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::{bucket.name}{resource}", **others}


def set_policy(bucket, *statements):
    bucket.put_bucket_policy(Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))


def statuses(bucket, *paths):
    return [bucket.anonymous(path).status_code for path in paths]


def test_cors_rules(bucket, second_gateway, account):
    rules = [
        {"AllowedOrigins": ["https://*.example.com"], "AllowedMethods": ["PUT", "GET"], "AllowedHeaders": ["X-Amz-*", "content-type"]},
        {"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]},
    ]
    rules[0] |= {"ExposeHeaders": ["ETag"], "MaxAgeSeconds": 60}
    other = Bucket(second_gateway, bucket.account, create=False, name=bucket.name)

    def preflight(origin, method, names=""):
        headers = {"Origin": origin, "Access-Control-Request-Method": method, "Access-Control-Request-Headers": names}
        return other.anonymous("key", "OPTIONS", headers=headers)

    assert preflight(ORIGIN, "GET").status_code == 403
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": rules})
    assert other.get_bucket_cors()["CORSRules"] == rules
    allowed = preflight(ORIGIN, "PUT", "Content-Type, x-amz-date").headers
    names = ["allow-origin", "allow-methods", "allow-headers", "max-age"]
    assert [allowed[f"access-control-{name}"] for name in names] == [ORIGIN, "PUT, GET", "content-type, x-amz-date", "60"]
    assert preflight("https://example.org", "GET").headers["access-control-allow-origin"] == "*"
    for request in [("https://example.com.evil.test", "PUT"), (ORIGIN, "DELETE"), (ORIGIN, "PUT", "x-other")]:
        assert preflight(*request).status_code == 403
    assert other.anonymous("key", "OPTIONS").status_code == 400

    url = bucket.s3.generate_presigned_url("put_object", {"Bucket": bucket.name, "Key": "key"})
    for reply, status in [(requests.put(it, b"data", headers={"Origin": ORIGIN}), status) for it, status in [(url, 200), (url.replace("/key", "/other"), 403)]]:
        assert (reply.status_code, reply.headers["access-control-expose-headers"]) == (status, "ETag")
    assert "access-control-allow-origin" not in requests.put(url, b"data", headers={"Origin": "https://example.org"}).headers
    assert "Origin" in requests.put(url, b"data").headers["Vary"]
    # Another account's bucket of the same name has its own rules.
    namesake = Bucket(bucket.gateway, account, name=bucket.name)
    assert "access-control-allow-origin" not in namesake.raw("GET", f"/{bucket.name}", headers={"Origin": ORIGIN}).headers

    for invalid in [[{**rules[1], "AllowedMethods": ["PATCH"]}], [{**rules[1], "AllowedOrigins": ["*.*"]}], [rules[1]] * 101]:
        with refused("InvalidRequest"):
            bucket.put_bucket_cors(CORSConfiguration={"CORSRules": invalid})
    bucket.put_bucket_cors(CORSConfiguration={"CORSRules": [rules[1]] * 100})
    bucket.delete_bucket_cors()
    assert preflight(ORIGIN, "GET").status_code == 403


def test_a_configuration_may_have_256_kib(bucket):
    def put(size):
        rule = "<CORSRule><AllowedMethod>GET</AllowedMethod><AllowedOrigin>{}</AllowedOrigin></CORSRule>"
        xml = f"<CORSConfiguration>{rule}</CORSConfiguration>"
        body = xml.format("x" * (size - len(xml.format("")))).encode()
        return bucket.raw("PUT", f"/{bucket.name}?cors", body)

    assert put(256 << 10).status == 200
    stored = bucket.get_bucket_cors()["CORSRules"]
    assert put((256 << 10) + 1).code == "MaxMessageLengthExceeded"
    assert bucket.get_bucket_cors()["CORSRules"] == stored


def post(form, data=b"data", name="photo.png", **changes):
    return requests.post(form["url"], data=form["fields"] | changes, files={"file": (name, data)}, allow_redirects=False)


def test_headers_keep_text_that_is_not_ascii(gateway, account):
    bucket = Bucket(gateway, account)

    def served(name, **parameters):
        reply = requests.get(bucket.s3.generate_presigned_url("get_object", {"Bucket": "data", "Key": "page", **parameters}))
        assert reply.status_code == 200, reply.text
        return reply.headers[name].encode("latin-1").decode()

    fields = {"x-amz-meta-k": "café", "Content-Disposition": "inline; filename=é", "success_action_redirect": "https://app.example.com/é"}
    reply = post(bucket.s3.generate_presigned_post("data", "page", fields, [{name: value} for name, value in fields.items()]))
    assert reply.status_code == 303, reply.text
    assert (served("x-amz-meta-k"), served("Content-Disposition")) == ("café", "inline; filename=é")
    assert served("Content-Disposition", ResponseContentDisposition="inline; filename=ü") == "inline; filename=ü"
    assert served("Content-Disposition", ResponseContentType="text/html") == "attachment; filename=é"


@pytest.mark.parametrize("signing", [{"signature_version": "s3"}, {}, {"region": "US"}])
def test_form_uploads(gateway, account, signing):
    bucket = Bucket(gateway, account, **signing)
    fields = {"Content-Type": "image/png", "x-amz-meta-k": "v", "tagging": "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"}
    conditions = [["starts-with", "$Content-Type", "image/"], {"x-amz-meta-k": "v"}, {"tagging": fields["tagging"]}]
    conditions += [["content-length-range", 2, 3 * MIB], ["starts-with", "$success_action_status", ""], ["starts-with", "$success_action_redirect", ""]]
    form = bucket.s3.generate_presigned_post("data", "in/${filename}", fields, conditions)
    for data in [b"ab", random.randbytes(3 * MIB)]:
        reply = post(form, data)
        assert (reply.status_code, reply.headers["ETag"], bucket.get("in/photo.png")) == (204, etag(data), data)
    head = bucket.head_object(Key="in/photo.png")
    assert (head["ContentType"], head["Metadata"], head["TagCount"]) == ("image/png", {"k": "v"}, 1)
    assert "<Key>in/photo.png</Key>" in post(form, data, success_action_status="201").text
    reply = post(form, data, success_action_redirect="https://app.example.com/done?a=b")
    assert (reply.status_code, reply.headers["Location"].split("&etag=")[0]) == (303, "https://app.example.com/done?a=b&bucket=data&key=in/photo.png")

    policy = json.loads(base64.b64decode(form["fields"]["policy"]))
    forged = base64.b64encode(json.dumps({**policy, "expiration": "2999-01-01T00:00:00Z"}).encode())
    for reply, code in [
        (post(form, b"a"), "EntityTooSmall"),
        (post(form, bytes(3 * MIB + 1)), "EntityTooLarge"),
        (post(form, key="out/key"), "AccessDenied"),
        (post(form, key="in/../key"), "InvalidArgument"),
        (post(form, **{"Content-Type": "image/png, text/html"}), "AccessDenied"),
        (post(form, acl="private"), "AccessDenied"),
        (post(form, policy=forged), "SignatureDoesNotMatch"),
        (post(form, **{"x-amz-checksum-crc32": "AAAAAQ=="}), "BadDigest"),
        (post(form, **{"x-ignore-a": "a" * 65536}), "MaxPostPreDataLengthExceededError"),
        (post({**form, "url": f"{gateway.s3_url}/other"}), "AccessDenied"),
        (post({**form, "fields": {"key": "key"}}), "AccessDenied"),
        (post(bucket.s3.generate_presigned_post("data", "key", ExpiresIn=-1)), "AccessDenied"),
    ]:
        assert f"<Code>{code}</Code>" in reply.text
    encrypted = {"x-amz-server-side-encryption": "AES256"}
    assert post(bucket.s3.generate_presigned_post("data", "key", encrypted, [dict(encrypted)])).status_code == 501
    whole = requests.Request("POST", form["url"], data=form["fields"], files={"file": ("photo.png", b"truncated")}).prepare()
    assert requests.post(form["url"], whole.body[:-45], headers={"Content-Type": whole.headers["Content-Type"]}).status_code == 400
    assert (bucket.keys(), bucket.get("in/photo.png")) == (["in/photo.png"], data)
    assert post(form, **{"x-ignore-a": "a" * 60000}).status_code == 204


def test_public_access_needs_the_administrator(gateway, cluster, account):
    bucket = Bucket(gateway, account, name=unique_name())
    bucket.put("key", b"data")
    attempts = [
        lambda: bucket.put("other", ACL="public-read"),
        lambda: bucket.create_multipart_upload(Key="other", ACL="public-read"),
        lambda: bucket.put_object_acl(Key="key", ACL="public-read"),
        lambda: bucket.put_bucket_acl(ACL="public-read"),
        lambda: bucket.s3.create_bucket(Bucket=f"{bucket.name}-2", ACL="public-read"),
        lambda: set_policy(bucket, statement(bucket)),
    ]
    for attempt in attempts:
        with refused("AccessDenied", 403):
            attempt()
    assert (statuses(bucket, "key", ""), os.listdir(account.home), bucket.keys()) == ([403, 403], [bucket.name], ["key"])
    cluster.dfs("user", "set", account.name, "--allow-public")
    time.sleep(1)
    for attempt in attempts:
        attempt()
    assert statuses(bucket, "key", "") == [200, 200]
    cluster.dfs("user", "set", account.name, "--deny-public")
    time.sleep(1)
    assert statuses(bucket, "key", "") == [403, 403]
    bucket.delete_bucket_policy()


def test_canned_acls(bucket, cluster):
    bucket.put("public", b"data", ACL="public-read")
    bucket.put("plain")
    bucket.put("private", ACL="private")
    bucket.copy_object(Key="copy", CopySource=f"{bucket.name}/public")
    bucket.complete_multipart_upload(**bucket.upload("parts", [b"part"], ACL="public-read"))
    (bucket.dir / "page.html").write_text("<script></script>")
    paths = ["public", "parts", "plain", "copy", "page.html", "private", "missing", ""]
    assert statuses(bucket, *paths) == [200, 200, 403, 403, 403, 403, 403, 403]
    bucket.put_bucket_acl(ACL="public-read")
    assert statuses(bucket, *paths) == [200, 200, 403, 403, 403, 403, 404, 200]
    assert [len(bucket.get_object_acl(Key=key)["Grants"]) for key in ["public", "plain"]] == [2, 1]
    # An ACL that is copied on a mount opens nothing, also after the gateway has rewritten the attribute.
    os.setxattr(bucket.dir / "plain", "user.dfs.s3", os.getxattr(bucket.dir / "public", "user.dfs.s3"))
    for key in ["plain", "public"]:
        bucket.put_object_tagging(Key=key, Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
    assert (statuses(bucket, "plain", "public"), len(bucket.get_object_acl(Key="plain")["Grants"])) == ([403, 200], 1)
    os.chown(bucket.dir / "page.html", bucket.account.uid, -1)
    bucket.put_object_acl(Key="page.html", ACL="public-read")
    bucket.copy_object(Key="moved", CopySource=f"{bucket.name}/private")
    cluster.dfs("snapshot", "create", bucket.dir, "old")
    assert statuses(bucket, "moved", ".snapshots/old/public", ".snapshots/old/plain") == [403] * 3
    assert ("<Key>" in bucket.anonymous("?prefix=.snapshots/").text, bucket.get(".snapshots/old/public")) == (False, b"data")
    page = bucket.anonymous("page.html").headers
    assert (page["Content-Disposition"], page["Content-Security-Policy"]) == ("attachment", "sandbox")
    assert bucket.anonymous("public", headers={"Range": "bytes=1-2"}).content == b"at"
    for method, path in [("PUT", "public"), ("DELETE", "public"), ("POST", "new?uploads"), ("GET", "public?tagging"), ("GET", "?acl"), ("GET", "?uploads")]:
        assert bucket.anonymous(path, method).status_code == 403
    assert bucket.anonymous("public?response-content-type=text/css").status_code == 400
    assert requests.get(bucket.gateway.s3_url).status_code == 403

    acl = bucket.get_bucket_acl()
    assert (acl["Grants"][0], len(acl["Grants"])) == ({"Grantee": ALL_USERS, "Permission": "READ"}, 2)
    bucket.put_bucket_acl(AccessControlPolicy={"Grants": acl["Grants"][1:], "Owner": acl["Owner"]})
    bucket.put_object_acl(Key="private", AccessControlPolicy={"Grants": acl["Grants"], "Owner": acl["Owner"]})
    bucket.put_object_acl(Key="parts", ACL="private")
    bucket.put("public", b"replaced")
    assert statuses(bucket, *paths) == [403, 403, 403, 403, 200, 200, 403, 403]
    for arguments in [
        {"ACL": "public-read-write"},
        {"GrantRead": "id=other"},
        {"AccessControlPolicy": {"Grants": [*acl["Grants"], {"Grantee": ALL_USERS, "Permission": "WRITE"}], "Owner": acl["Owner"]}},
    ]:
        with refused("NotImplemented"):
            bucket.put_bucket_acl(**arguments)
    assert statuses(bucket, "") == [403]


def test_a_policy_may_have_a_byte_order_mark(bucket):
    policy = json.dumps({"Statement": [statement(bucket, resource="/pub/*")]})
    bucket.put_bucket_policy(Policy="\ufeff" + policy)
    assert bucket.get_bucket_policy()["Policy"] == policy


def test_a_policy_opens_only_its_prefix(bucket):
    for key in ["pub/a", "pub/dir/b", "public", "private/c", "one"]:
        bucket.put(key, b"data")
    bucket.s3.create_bucket(Bucket="other")
    bucket.s3.put_object(Bucket="other", Key="secret")
    bucket.put("pub/unreadable")
    (bucket.dir / "pub/unreadable").chmod(0)
    for name, target in {"inside": "dir/b", "up": "../private/c", "out": "../../other", "absolute": "/other/secret"}.items():
        (bucket.dir / "pub" / name).symlink_to(target)
    listing = statement(bucket, "s3:ListBucket", "", Condition={"StringLike": {"s3:prefix": ["pub/*"]}})
    set_policy(bucket, statement(bucket, resource="/pub/*"), statement(bucket, ["s3:GetObject"], "/one"), listing)
    assert len(json.loads(bucket.get_bucket_policy()["Policy"])["Statement"]) == 3
    assert statuses(bucket, "pub/a", "pub/dir/b", "pub/inside", "one", "pub/missing") == [200, 200, 200, 200, 404]
    denied = ["public", "one2", "private/c", "pub/up", "pub/out/secret", "pub/absolute", "pub/unreadable", "", "?prefix=p", "?prefix=pub/out/"]
    assert statuses(bucket, *denied) == [403] * len(denied)
    assert b"data" not in bucket.anonymous("pub/%2E%2E%2Fprivate/c").content
    keys = [part.split("<")[0] for part in bucket.anonymous("?list-type=2&prefix=pub/").text.split("<Key>")[1:]]
    assert keys == ["pub/a", "pub/dir/b", "pub/inside", "pub/unreadable"]

    for code, changes in [
        ("NotImplemented", {"Effect": "Deny"}),
        ("NotImplemented", {"Action": ["s3:GetObject", "s3:PutObject"]}),
        ("NotImplemented", {"Action": "s3:*"}),
        ("NotImplemented", {"Principal": {"AWS": "arn:aws:iam::1:root"}}),
        ("NotImplemented", {"NotResource": "*"}),
        ("NotImplemented", {"Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}}),
        ("NotImplemented", {"Condition": listing["Condition"]}),
        ("NotImplemented", {"Resource": f"arn:aws:s3:::{bucket.name}/*.png"}),
        ("MalformedPolicy", {"Resource": "arn:aws:s3:::other/*"}),
        ("MalformedPolicy", {"Resource": f"arn:aws:s3:::{bucket.name}"}),
        ("MalformedPolicy", {"Sid": "x" * 20480}),
    ]:
        with refused(code):
            set_policy(bucket, statement(bucket), statement(bucket) | changes)
    assert statuses(bucket, "private/c", "pub/a") == [403, 200]
    set_policy(bucket, statement(bucket, resource="/pub*"))
    assert statuses(bucket, "public", "pub/inside", "pub/up") == [200, 200, 403]
    bucket.delete_bucket_policy()
    assert statuses(bucket, "pub/a") == [403]


def test_a_public_access_block_overrides_acls_and_policies(bucket):
    bucket.put("by-acl", ACL="public-read")
    bucket.put("by-policy")
    set_policy(bucket, statement(bucket, resource="/by-policy"))
    for name, expected in [("IgnorePublicAcls", [403, 200]), ("RestrictPublicBuckets", [200, 403]), ("BlockPublicAcls", [200, 200])]:
        bucket.put_public_access_block(PublicAccessBlockConfiguration={name: True})
        assert bucket.get_public_access_block()["PublicAccessBlockConfiguration"][name]
        assert statuses(bucket, "by-acl", "by-policy") == expected
    with refused("AccessDenied"):
        bucket.put("new", ACL="public-read")
    bucket.put_public_access_block(PublicAccessBlockConfiguration={"BlockPublicPolicy": True})
    with refused("AccessDenied"):
        set_policy(bucket, statement(bucket))
    bucket.delete_public_access_block()
    set_policy(bucket, statement(bucket))


def test_a_public_name_belongs_to_one_bucket(bucket, cluster):
    bucket.put("key", b"first", ACL="public-read")
    bucket.put_bucket_acl(ACL="public-read")
    bucket.put_bucket_tagging(Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
    second = Bucket(bucket.gateway, cluster.account("--allow-public"), name=bucket.name)
    second.put("key", b"second")
    with refused("BucketAlreadyExists", 409):
        second.put_bucket_acl(ACL="public-read")
    assert bucket.anonymous("key").content == b"first"
    # A colleague with write permission does not own the bucket.
    bucket.account.home.chmod(0o755)
    bucket.dir.chmod(0o777)
    colleague = Bucket(bucket.gateway, cluster.account("--allow-public", root=f"/home/{bucket.account.name}"), name=bucket.name)
    for call in [lambda: colleague.put("new", ACL="public-read"), colleague.delete_bucket_tagging]:
        with refused("AccessDenied"):
            call()
    assert colleague.get_bucket_tagging()["TagSet"] == [{"Key": "k", "Value": "v"}]

    # A new directory of the same name inherits nothing.
    bucket.dir.rename(bucket.account.home / "moved")
    bucket.create_bucket()
    bucket.put("key", b"third")
    assert statuses(bucket, "key") == [403]
    with refused("NoSuchTagSet"):
        bucket.get_bucket_tagging()
    second.put_object_acl(Key="key", ACL="public-read")
    assert bucket.anonymous("key").content == b"second"
    second.delete_object(Key="key")
    second.delete_bucket()
    assert len(os.listdir(cluster.mount / ".dfs-gateway/buckets" / bucket.name)) == 1


def test_concurrent_changes_of_tags_and_acl_through_two_gateways_lose_none(bucket, second_gateway):
    other, tags = Bucket(second_gateway, bucket.account, create=False, name=bucket.name), [{"Key": "k", "Value": "v"}]
    keys = list(map(str, range(100)))
    for key in keys:
        bucket.put(key, b"data", ACL="public-read")
    changes = [
        lambda key: bucket.put_object_tagging(Key=key, Tagging={"TagSet": tags}),
        lambda key: other.put_object_acl(Key=key, ACL="private"),
    ]
    # The two requests leave together, after boto3 has prepared them.
    together = threading.Barrier(2, timeout=60)

    def wait(**_):
        together.wait()

    bucket.s3.meta.events.register("before-send.s3.PutObjectTagging", wait)
    other.s3.meta.events.register("before-send.s3.PutObjectAcl", wait)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda change: list(map(change, keys)), changes))
    for key in keys:
        assert (bucket.get_object_tagging(Key=key)["TagSet"], len(bucket.get_object_acl(Key=key)["Grants"])) == (tags, 1), key
