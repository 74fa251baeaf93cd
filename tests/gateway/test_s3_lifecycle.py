"""Tags, lifecycle rules, conditional deletes, and emptying a bucket."""

import datetime
import hashlib
import itertools
import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import botocore.auth
import pytest
import requests
from botocore.awsrequest import AWSRequest
from botocore.exceptions import ClientError
from harness import Cluster, run, until
from s3_support import Bucket, refused

DAY = 86400


@pytest.fixture
def bucket(gateway, account):
    return Bucket(gateway, account)


def tag_set(tags):
    return {"TagSet": [{"Key": key, "Value": value} for key, value in tags.items()]}


def tags_of(bucket, key):
    return {tag["Key"]: tag["Value"] for tag in bucket.get_object_tagging(Key=key)["TagSet"]}


def set_rules(bucket, *rules):
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [{"Status": "Enabled", **rule} for rule in rules]})


def on_mount(bucket, script):
    run("sh", "-euc", script, cwd=bucket.dir, user=bucket.account.uid, group=bucket.account.uid, umask=0o022)


def age(path, days):
    os.utime(path, (0, time.time() - days * DAY))


def test_object_tags(bucket):
    bucket.put("key", b"data", Tagging="b=two+words&a=%C3%BC&empty", Metadata={"k": "v"})
    tags = {"a": "ü", "b": "two words", "empty": ""}
    bucket.copy_object(Key="copy", CopySource="data/key", MetadataDirective="REPLACE")
    bucket.copy_object(Key="other", CopySource="data/key", TaggingDirective="REPLACE", Tagging="c=d")
    bucket.complete_multipart_upload(**bucket.upload("parts", [b"part"], Tagging="e=f"))
    assert [tags_of(bucket, key) for key in ["key", "copy", "other", "parts"]] == [tags, tags, {"c": "d"}, {"e": "f"}]

    (bucket.dir / "file.txt").write_text("from a mount")
    os.chown(bucket.dir / "file.txt", bucket.account.uid, -1)
    bucket.put("marker/")
    largest = {str(number) * 128: "ü" * 256 for number in range(10)}
    for key in ["key", "file.txt", "marker/"]:
        before = bucket.head_object(Key=key)
        bucket.put_object_tagging(Key=key, Tagging=tag_set(largest))
        after = bucket.head_object(Key=key)
        assert (tags_of(bucket, key), after["TagCount"]) == (largest, 10)
        assert all(before[name] == after[name] for name in ["ETag", "Metadata", "ContentType"])
    for invalid in [largest | {"a": ""}, {"k" * 129: ""}, {"k": "v" * 257}]:
        with refused("InvalidTag", 400):
            bucket.put_object_tagging(Key="key", Tagging=tag_set(invalid))
    with refused("InvalidTag"):
        bucket.put("key", Tagging="a=1&a=2")
    with refused("NoSuchKey"):
        bucket.delete_object_tagging(Key="missing")
    bucket.delete_object_tagging(Key="key")
    bucket.put("copy")
    assert (tags_of(bucket, "key"), tags_of(bucket, "copy"), bucket.get("key")) == ({}, {}, b"data")


def test_concurrent_changes_of_different_settings_all_apply(bucket, second_gateway):
    other, tags = Bucket(second_gateway, bucket.account, create=False), {f"{number:02}": "" for number in range(50)}
    with refused("InvalidTag"):
        bucket.put_bucket_tagging(Tagging=tag_set(tags | {"a": ""}))
    changes = [
        lambda: bucket.put_bucket_tagging(Tagging=tag_set(tags)),
        lambda: other.put_bucket_cors(CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"]}]}),
        lambda: set_rules(bucket, {"Prefix": "", "Expiration": {"Days": 9}}),
        lambda: other.put_public_access_block(PublicAccessBlockConfiguration={"BlockPublicAcls": True}),
    ]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda change: change(), changes))
    assert other.get_bucket_tagging()["TagSet"] == tag_set(tags)["TagSet"]
    assert bucket.get_bucket_cors()["CORSRules"] and bucket.get_public_access_block()["PublicAccessBlockConfiguration"]
    assert other.get_bucket_lifecycle_configuration()["Rules"][0]["Expiration"] == {"Days": 9}


def test_an_account_has_settings_on_a_bounded_number_of_buckets(bucket, cluster):
    tagging, state = {"Tagging": tag_set({"k": "v"})}, cluster.mount / ".dfs-gateway"
    index = state / "buckets-by-account" / json.loads((state / "users" / bucket.account.name).read_text())["id"]
    index.mkdir(parents=True)
    for number in range(999):
        os.mknod(index / f"earlier@{number}")
    bucket.put_bucket_tagging(**tagging)
    bucket.put_bucket_tagging(**tagging)
    bucket.s3.create_bucket(Bucket="more")
    with refused("TooManyBuckets"):
        bucket.s3.put_bucket_tagging(Bucket="more", **tagging)
    bucket.delete_bucket()
    bucket.s3.put_bucket_tagging(Bucket="more", **tagging)


@pytest.fixture
def fast_bucket(cluster, account):
    """A bucket on a gateway whose day has one second."""
    gateway = cluster.gateway("--lifecycle-day", "1s")
    yield Bucket(gateway, account)
    gateway.stop()


def test_rules_delete_exactly_what_they_select(fast_bucket):
    bucket = fast_bucket
    objects = {
        # Key: size, tags.
        "logs/2026/old": (0, ""),
        "logs/new": (0, ""),
        "logs2": (0, ""),
        "tagged": (0, "a=1&b=2&c=3"),
        "half-tagged": (0, "a=1&b=3"),
        **{f"sized/{size}": (size, "") for size in (2, 3, 4)},
        "dated": (0, ""),
        "future": (0, ""),
        "disabled": (0, ""),
    }
    for key, (size, tags) in objects.items():
        bucket.put(key, bytes(size), Tagging=tags)
    age(bucket.dir / "logs/new", -1)
    bucket.s3.create_bucket(Bucket="outside")
    bucket.s3.put_object(Bucket="outside", Key="old")
    (bucket.dir / "logs/link").symlink_to("../../outside")
    day, both = {"Expiration": {"Days": 1}}, tag_set({"a": "1", "b": "2"})["TagSet"]
    set_rules(
        bucket,
        {"ID": "logs", "Filter": {"Prefix": "logs/"}, "Expiration": {"Days": 3}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}},
        {"Filter": {"And": {"Tags": both}}, **day},
        {"Filter": {"And": {"Prefix": "sized/", "ObjectSizeGreaterThan": 2, "ObjectSizeLessThan": 4}}, **day},
        {"Filter": {"Prefix": "dated", "And": {"Prefix": "dated"}}, "Expiration": {"Date": "2020-01-01"}},
        {"Prefix": "future", "Expiration": {"Date": "2999-01-01"}},
        {"Prefix": "disabled", "Status": "Disabled", **day},
    )
    kept = sorted({*objects, "logs/link/old"} - {"logs/2026/old", "tagged", "sized/3", "dated"})
    until("the objects have expired", lambda: set(bucket.keys()) <= set(kept))
    until("their directory is gone", lambda: not (bucket.dir / "logs/2026").exists())
    # A second pass proves that the first has ended.
    bucket.put("last")
    set_rules(bucket, {"Prefix": "last", "Expiration": {"Date": "2020-01-01"}}, {"ID": "logs", "Prefix": "logs/", "Expiration": {"Days": 3}})
    until("the second pass has run", lambda: "last" not in set(bucket.keys()))
    assert bucket.keys() == kept
    reply = bucket.put("logs/today")
    head = bucket.head_object(Key="logs/today")
    midnight = (head["LastModified"] + datetime.timedelta(days=4)).strftime("%a, %d %b %Y 00:00:00 GMT")
    assert reply["Expiration"] == head["Expiration"] == f'expiry-date="{midnight}", rule-id="logs"'


def test_age_counts_from_the_arrival(fast_bucket):
    bucket, days = fast_bucket, 4
    old = ["busy/old", "../away/file", "../away/tree/sub/file", "kept/file"]
    on_mount(bucket, f"mkdir -p busy kept ../away/tree/sub && ln -s nowhere busy/stays && touch -d 2020-01-01 {' '.join(old)}")
    set_rules(bucket, {"Prefix": "busy/", "Expiration": {"Days": days}})

    def add_entry():
        (bucket.dir / "busy/passing").touch()
        (bucket.dir / "busy/passing").unlink()

    until("the busy directory's file has expired", lambda: add_entry() or not bucket.keys(Prefix="busy/old"), 30)
    arrival = time.time()
    on_mount(bucket, "cp -p ../away/file busy/copy && mv ../away/file ../away/tree kept busy && touch busy/tree/new busy/kept/new")
    left = {"busy/copy", "busy/file", "busy/tree/sub/file", "busy/kept/file"}
    until("an arrival has expired", lambda: not left <= set(bucket.keys()), 30)
    assert time.time() - arrival >= days
    until("all have expired", lambda: not left & set(bucket.keys()), 30)


def test_rules_that_cannot_be_enforced_are_refused_whole(bucket):
    valid = {"ID": "valid", "Prefix": "a", "Expiration": {"Days": 1}}
    abort = {"AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}
    for code, rule in [
        ("NotImplemented", {"Prefix": "", "Expiration": {"Days": 9}, "Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]}),
        ("InvalidArgument", valid),
        ("InvalidArgument", {**valid, "ID": "x" * 256}),
        ("InvalidArgument", {"Prefix": "", "Expiration": {"Days": 0}}),
        ("InvalidArgument", {"Prefix": "", "Expiration": {"Date": "2030-01-01T01:00:00Z"}}),
        ("MalformedXML", {"Prefix": "", "Expiration": {"Days": 1, "Date": "2030-01-01"}}),
        ("MalformedXML", {"Prefix": "", "Expiration": {"Days": 1}, "Status": "enabled"}),
        ("InvalidRequest", {"Prefix": ""}),
        ("InvalidRequest", {"Filter": {"Tag": {"Key": "k", "Value": "v"}}, **abort}),
    ]:
        with refused(code):
            set_rules(bucket, valid, rule)
    for unknown in ["<Filter><Suffix>.tmp</Suffix></Filter>", "<Filter><And><Suffix>.tmp</Suffix></And></Filter>", "<Future/>"]:
        xml = f"<LifecycleConfiguration><Rule><Status>Enabled</Status>{unknown}<Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>"
        assert bucket.raw("PUT", "/data?lifecycle=", xml.encode()).code == "MalformedXML"
    with refused("InvalidRequest"):
        set_rules(bucket, *[{"Prefix": "", **abort}] * 1001)
    with refused("NoSuchLifecycleConfiguration"):
        bucket.get_bucket_lifecycle_configuration()
    set_rules(bucket, *[{"Prefix": "", **abort}] * 1000)
    bucket.delete_bucket_lifecycle()


def rule_xml(conditions, beside=""):
    rule = f"<Rule>{conditions}<Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>"
    return f"<LifecycleConfiguration>{beside}{rule}</LifecycleConfiguration>".encode()


def test_handwritten_xml_never_widens_a_rule(bucket):
    for xml in [
        rule_xml("<Filter>tmp/</Filter>"),
        rule_xml('<Filter Prefix="tmp/"/>'),
        rule_xml("<Filter><ObjectSizeGreaterThan>10MB</ObjectSizeGreaterThan></Filter>"),
        rule_xml("", beside="<Filter><Prefix>tmp/</Prefix></Filter>"),
    ]:
        assert bucket.raw("PUT", "/data?lifecycle=", xml).code == "MalformedXML", xml
    xml = rule_xml("<Filter><Prefix><![CDATA[tmp/]]></Prefix></Filter>")
    chunked, kind = b"%x\r\n%s\r\n0\r\n\r\n" % (len(xml), xml), "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
    headers = {"x-amz-trailer": "x-amz-checksum-crc32", "x-amz-decoded-content-length": str(len(xml))}
    assert bucket.raw("PUT", "/data?lifecycle=", chunked, headers, kind).status == 400
    # With signature version 2, nothing removes the framing of the chunks.
    request = AWSRequest("PUT", f"{bucket.gateway.s3_url}/data/?lifecycle", headers={"x-amz-content-sha256": kind})
    botocore.auth.HmacV1Auth(bucket.signer.credentials).add_auth(request)
    assert bucket.send(request, chunked).status == 400
    with refused("NoSuchLifecycleConfiguration"):
        bucket.get_bucket_lifecycle_configuration()
    for prefix in ["<![CDATA[tmp/]]>", "t<!-- comment -->&#109;<?target?><![CDATA[p]]>/"]:
        xml = rule_xml(f"<Filter><Prefix>{prefix}</Prefix></Filter>")
        assert bucket.raw("PUT", "/data?lifecycle=", xml, payload=hashlib.sha256(xml).hexdigest()).status == 200
        assert bucket.get_bucket_lifecycle_configuration()["Rules"][0]["Filter"] == {"Prefix": "tmp/"}


def test_cdata_is_text_in_every_document(bucket):
    def send(method, path, xml):
        assert bucket.raw(method, path, xml.replace("[[", "<![CDATA[").replace("]]", "]]>").encode()).status in (200, 204), xml

    bucket.put("a")
    bucket.put("a&b")
    send("POST", "/data?delete=", "<Delete><Object><Key>a[[&b]]</Key></Object></Delete>")
    assert bucket.keys() == ["a"]
    for path in ["/data/a?tagging=", "/data?tagging="]:
        send("PUT", path, "<Tagging><TagSet><Tag><Key>k</Key><Value>[[v]]</Value></Tag></TagSet></Tagging>")
    assert (tags_of(bucket, "a"), bucket.get_bucket_tagging()["TagSet"]) == ({"k": "v"}, [{"Key": "k", "Value": "v"}])
    rule = "<AllowedMethod>GET</AllowedMethod><AllowedOrigin>*[[.example.com]]</AllowedOrigin>"
    send("PUT", "/data?cors=", f"<CORSConfiguration><CORSRule>{rule}</CORSRule></CORSConfiguration>")
    assert bucket.get_bucket_cors()["CORSRules"][0]["AllowedOrigins"] == ["*.example.com"]
    grantee = f'<Grantee xsi:type="CanonicalUser"><ID>[[{bucket.account.name}]]</ID></Grantee>'
    grants = f"<AccessControlList><Grant>{grantee}<Permission>FULL_CONTROL</Permission></Grant></AccessControlList>"
    send("PUT", "/data/a?acl=", f"<AccessControlPolicy>{grants}</AccessControlPolicy>")
    upload = bucket.upload("joined", [b"part"])
    part = f"<Part><PartNumber>1</PartNumber><ETag>[[{upload['MultipartUpload']['Parts'][0]['ETag']}]]</ETag></Part>"
    send("POST", f"/data/joined?uploadId={upload['UploadId']}", f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>")
    assert bucket.get("joined") == b"part"


def test_conditional_deletes(bucket, second_gateway):
    old = bucket.put("key", b"old")["ETag"]
    current, modified = bucket.put("key", b"new!")["ETag"], bucket.head_object(Key="key")["LastModified"]
    earlier = modified - datetime.timedelta(seconds=1)
    for condition in [{"IfMatch": old}, {"IfMatchSize": 3}, {"IfMatchLastModifiedTime": earlier}, {"IfMatch": current, "IfMatchSize": 3}]:
        with refused("PreconditionFailed", 412):
            bucket.delete_object(Key="key", **condition)
    other = bucket.put("dir/other")["ETag"]
    reply = bucket.delete_objects(Delete={"Objects": [{"Key": "key", "ETag": old}, {"Key": "dir/other", "ETag": other}]})
    assert ([error["Code"] for error in reply["Errors"]], os.listdir(bucket.dir)) == (["PreconditionFailed"], ["key"])
    for _ in range(2):
        bucket.delete_object(Key="key", IfMatch=current, IfMatchSize=4, IfMatchLastModifiedTime=modified)
    assert bucket.keys() == []

    def delete(tag):
        try:
            bucket.delete_object(Key="key", IfMatch=tag)
        except ClientError as error:
            assert error.response["Error"]["Code"] == "PreconditionFailed"

    # Whichever comes first, the deletion never takes the new object.
    writer = Bucket(second_gateway, bucket.account, create=False)
    with ThreadPoolExecutor(1) as pool:
        for number in range(20):
            tag = bucket.put("key", b"old")["ETag"]
            written = pool.submit(writer.put, "key", b"new")
            time.sleep(number / 2000)
            delete(tag)
            written.result()
            assert bucket.get("key") == b"new"


@pytest.mark.parametrize("one_by_one", [False, True])
def test_deleting_every_key_empties_a_tree_from_a_mount(bucket, cluster, one_by_one):
    script = "mkdir -p a/b/c a/empty links && echo > a/b/c/file && ln -s ../a/b/c/file links/z && ln -s ../goal links/dir"
    script += " && mkdir -m 700 private && mkdir quota goal acl && touch private/x quota/x goal/x acl/x && setfacl -dm o::- acl"
    on_mount(bucket, script)
    cluster.dfs("quota", "set", bucket.dir / "quota", "--inodes", 9)
    cluster.dfs("goal", "set", bucket.dir / "goal", 1)
    keys = bucket.keys()
    assert len(keys) == 8
    for batch in [[key] for key in keys] if one_by_one else [keys]:
        assert "Errors" not in bucket.delete_objects(Delete={"Objects": [{"Key": key} for key in batch]})
    # Directories with settings of their own stay, without being keys.
    assert (bucket.keys(), sorted(os.listdir(bucket.dir))) == ([], ["acl", "goal", "links", "private", "quota"])
    bucket.put("private/again")
    bucket.delete_object(Key="private/")
    bucket.delete_object(Key="private/again")
    cluster.dfs("snapshot", "create", bucket.dir, "kept")
    with refused("BucketNotEmpty"):
        bucket.delete_bucket()
    assert (bucket.dir / "private").stat().st_mode & 0o777 == 0o700
    cluster.dfs("snapshot", "delete", bucket.dir, "kept")
    bucket.delete_bucket()
    assert os.listdir(bucket.account.home) == []


def test_no_order_of_deletions_turns_a_directory_of_symlinks_into_a_key(bucket):
    keys = ["a/b/file", "links/dir/file", "links/z"]
    # The last two runs delete only the target, through its own name or through a symlink.
    orders = [*itertools.permutations(keys), keys[:1], keys[1:2]]
    for number, (order, one_by_one) in enumerate(itertools.product(orders, [True, False])):
        script = f"mkdir -p {number}/a/b {number}/links && cd {number} && echo > a/b/file"
        script += " && ln -s ../a/b/file links/z && ln -s ../a/b links/dir"
        on_mount(bucket, script)
        assert bucket.keys() == [f"{number}/{key}" for key in keys]
        if one_by_one:
            for key in order:
                bucket.delete_object(Key=f"{number}/{key}")
        else:
            assert "Errors" not in bucket.delete_objects(Delete={"Objects": [{"Key": f"{number}/{key}"} for key in order]})
        assert bucket.keys() == [], (order, one_by_one)
    bucket.delete_bucket()
    assert os.listdir(bucket.account.home) == []


def test_deleting_the_key_of_a_symlink_to_an_empty_directory_spares_the_directory(bucket):
    other = Bucket(bucket.gateway, bucket.account, name="other")
    for key in ["empty/", "full/", "full/file"]:
        other.put(key)
    # It belongs to root.
    (other.dir / "foreign").mkdir(0o755)
    script = "ln -s ../other/empty ../other/foreign ../other/full . && touch file"
    on_mount(bucket, script)
    assert bucket.keys() == ["empty/", "file", "foreign/", "full/", "full/file"]
    for key in ["empty/", "file/", "foreign/"]:
        bucket.delete_object(Key=key)
    assert bucket.keys() == ["file", "full/", "full/file"]
    assert os.listxattr(bucket.dir / "file") == []
    assert other.keys() == ["empty/", "foreign/", "full/", "full/file"]


def test_no_request_destroys_anything_outside_its_bucket(bucket):
    other = Bucket(bucket.gateway, bucket.account, name="other")
    tag = other.put("dir/file", b"precious", Tagging="k=v")["ETag"]
    other.put("dir/empty/")
    on_mount(bucket, "ln -s ../other/dir up && ln -s /other/dir absolute && ln -s ../other/dir/file link")
    for key in ["up/file", "absolute/file", "link"]:
        for call in [
            lambda key=key: bucket.delete_object(Key=key, IfMatch=tag),
            lambda key=key: bucket.put(key, b"new"),
            lambda key=key: bucket.complete_multipart_upload(**bucket.upload(key, [b"new"])),
            lambda key=key: bucket.delete_object_tagging(Key=key),
        ]:
            with refused("AccessDenied", 403):
                call()
    bucket.put("up/new/file", b"new")
    reply = bucket.delete_objects(Delete={"Objects": [{"Key": key} for key in bucket.keys(Prefix="")]})
    assert reply["Deleted"] == [{"Key": "link"}]
    assert ["out of the bucket" in error["Message"] for error in reply["Errors"]] == [True] * 6
    assert other.keys() == ["dir/empty/", "dir/file", "dir/new/file"]
    assert (other.get("dir/file"), tags_of(other, "dir/file")) == (b"precious", {"k": "v"})
    # The bucket itself may be a symlink.
    (bucket.account.home / "alias").symlink_to("other/dir")
    bucket.s3.delete_object(Bucket="alias", Key="new/file")
    assert other.keys() == ["dir/empty/", "dir/file"]


def test_deleting_the_unlisted_key_of_a_symlink_needs_no_right_on_its_target(bucket):
    other = Bucket(bucket.gateway, bucket.account, name="other")
    on_mount(other, "mkdir own && touch own/file")
    # It belongs to root.
    (other.dir / "foreign").mkdir(0o755)
    (other.dir / "foreign/file").touch()
    on_mount(bucket, "ln -s ../other/foreign ../other/own .")
    for name in ["foreign", "own"]:
        bucket.delete_object(Key=f"{name}/")
    assert bucket.keys() == ["foreign/file", "own/file"]
    assert os.listxattr(other.dir / "foreign") == os.listxattr(other.dir / "own") == []
    # A listed key must not outlast a successful deletion.
    other.put("own/")
    with refused("AccessDenied"):
        bucket.delete_object(Key="own/")
    assert bucket.keys() == ["foreign/file", "own/", "own/file"]


def test_a_foreign_sticky_directory_needs_a_second_deletion(bucket):
    (bucket.dir / "tmp").mkdir()
    (bucket.dir / "tmp").chmod(0o1777)
    bucket.put("tmp/file")
    for key in ["tmp/file", "tmp/"]:
        assert bucket.keys() == [key]
        bucket.delete_object(Key=key)
    assert os.listdir(bucket.dir) == []


def test_settings_and_expiry_in_the_production_configuration():
    with Cluster("--secure", "--masters", 3) as cluster:
        account = cluster.account("--allow-public")
        bucket = Bucket(cluster.gateway(*cluster.credential(), "--lifecycle-day", "1s"), account)
        other = Bucket(cluster.gateway(*cluster.credential(), "--lifecycle-day", "1s"), account, create=False)
        bucket.put("tmp/file", b"expires")
        age(bucket.dir / "tmp/file", -1)
        bucket.put("public", b"stays", ACL="public-read", Tagging="k=v")
        for key in ["tmp/upload", "upload"]:
            bucket.upload(key, [b"part"])
        cluster.dfs("snapshot", "create", bucket.dir, "before")
        expiry = {"Expiration": {"Days": 2}, "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 2}}
        set_rules(bucket, {"Filter": {"Prefix": "tmp/"}, **expiry})
        # The other gateway finds the rules in the cluster.
        bucket.gateway.stop()
        age(bucket.dir / "tmp/file", 0)
        cluster.dev("kill", "leader")
        cluster.dev("kill", "cs1")
        until("the object has expired", lambda: other.keys() == ["public"], 60)
        until("the upload has expired", lambda: [it["Key"] for it in other.list_multipart_uploads()["Uploads"]] == ["upload"])
        assert (other.anonymous("public").content, tags_of(other, "public")) == (b"stays", {"k": "v"})
        assert (bucket.dir / ".snapshots/before/tmp/file").read_bytes() == b"expires"
        assert "data/tmp/" in cluster.dfs("trash", "list", bucket.dir).stdout
        metrics = f"{other.gateway.admin_url}/metrics"
        until("the object is counted", lambda: "dfs_gateway_expired_objects_total 1" in requests.get(metrics).text)

        cluster.dfs("snapshot", "delete", bucket.dir, "before")
        shutil.rmtree(bucket.dir)
        until("the settings of the deleted bucket are gone", lambda: not os.listdir(cluster.mount / ".dfs-gateway/buckets"))

        # The first leader and a chunk server are still dead.
        test_no_order_of_deletions_turns_a_directory_of_symlinks_into_a_key(Bucket(other.gateway, cluster.account()))
        test_deleting_the_key_of_a_symlink_to_an_empty_directory_spares_the_directory(Bucket(other.gateway, cluster.account()))
        test_deleting_the_unlisted_key_of_a_symlink_needs_no_right_on_its_target(Bucket(other.gateway, cluster.account()))
