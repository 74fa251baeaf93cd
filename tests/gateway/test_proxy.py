"""All three interfaces behind nginx and Caddy, with the configurations of the guide."""

import gzip
import io
import random
import socket
import subprocess
from urllib.parse import urlsplit

import pytest
import requests
from harness import Gateway
from proxies import proxied
from web_client import Web, unzip
from webhdfs_client import Client

MIB = 1 << 20
NAMES = ["a b+c", "%41%2F%", "é😀", "?#&=;:@,$", "'\"<>\\^`{|}[]~*!()", "dir/...", "/".join(["é" * 100] * 5)]


@pytest.fixture(scope="module", params=["nginx", "caddy"])
def proxy(request, cluster):
    with proxied(cluster, request.param) as proxy, pytest.MonkeyPatch.context() as patch:
        patch.setenv("REQUESTS_CA_BUNDLE", proxy.cert)
        yield proxy


def test_s3(proxy, account):
    s3 = Gateway.s3(proxy, account, verify=proxy.cert)
    s3.create_bucket(Bucket="bucket")
    metadata = {"under_score": "1", "dot.ted": "2"}
    for key in NAMES:
        s3.put_object(Bucket="bucket", Key=key, Body=key.encode(), Metadata=metadata)
        stored = s3.head_object(Bucket="bucket", Key=key)["Metadata"]
        assert {name.lower(): value for name, value in stored.items()} == metadata
        assert [it["Key"] for it in s3.list_objects_v2(Bucket="bucket", Prefix=key)["Contents"]] == [key]
        url = s3.generate_presigned_url("get_object", {"Bucket": "bucket", "Key": key})
        assert requests.get(url, timeout=60).content == key.encode() == (account.home / "bucket" / key).read_bytes()
    data = random.randbytes(12 * MIB)
    s3.put_object(Bucket="bucket", Key="whole", Body=data)
    s3.upload_fileobj(io.BytesIO(data), "bucket", "in parts")
    for key in "whole", "in parts":
        assert s3.get_object(Bucket="bucket", Key=key)["Body"].read() == data
    packed = gzip.compress(b"text")
    s3.put_object(Bucket="bucket", Key="packed", Body=packed, ContentEncoding="gzip")
    url = s3.generate_presigned_url("get_object", {"Bucket": "bucket", "Key": "packed"})
    # Like curl, this sends no Accept-Encoding.
    assert requests.get(url, headers={"Accept-Encoding": None}, stream=True, timeout=60).raw.read() == packed


def test_webhdfs(proxy, account):
    web, data = Client(proxy, account), random.randbytes(3 * MIB)
    for name in NAMES:
        web.create("/" + name, name.encode())
        assert web.read("/" + name) == name.encode() == (account.home / name).read_bytes()
    web.create("/f", iter([data, data]))
    web.ok("POST", "/f", "APPEND", data=b"!")
    assert web.read("/f") == data + data + b"!"
    web.ok("PUT", "/f", "SETXATTR", **{"xattr.name": "user.long", "xattr.value": "0x" + "ab" * 16384})
    for method, path, op in ("GET", "/f", "OPEN"), ("POST", "/f", "APPEND"), ("PUT", "/new", "CREATE"):
        assert web.ok(method, path, op, follow=False).headers["Location"].startswith(web.url)
    assert web.ok("PUT", "/new", "CREATE").headers["Location"].startswith("swebhdfs://localhost:")
    for path, op in ("/", "LISTSTATUS"), ("/f", "GETFILECHECKSUM"), ("/missing", "GETFILESTATUS"):
        assert web.request("GET", path, op).headers["Content-Type"] == "application/json"
        for_java = web.request("GET", path, op, headers={"User-Agent": "Java/17"})
        assert "Content-Type" not in for_java.headers and for_java.json()


def test_file_browser(proxy, account):
    web, data = Web.login(proxy, account), random.randbytes(3 * MIB)
    assert all(cookie.secure for cookie in web.http.cookies) and len(web.http.cookies) == 1
    assert requests.get(proxy.web_url, timeout=60).headers["Content-Type"].startswith("text/html")
    web.put("/a b+%41", data)
    assert web.read("/a b+%41") == data
    assert unzip(web.send("GET", "zip", params={"path": "/", "names": "a b+%41"}).content) == {"a b+%41": data}
    # A browser posts a long selection, with HTTP/2 if the proxy offers it.
    cookies = "; ".join(f"{cookie.name}={cookie.value}" for cookie in web.http.cookies)
    curl = ["curl", "-sSf", "--http2", "--cacert", proxy.cert, "--cookie", cookies, "--header", f"Origin: {web.origin}"]
    form = ["--data", "path=/", "--data-urlencode", "names=a b+%41", f"{web.url}/api/zip"]
    assert unzip(subprocess.check_output([*curl, *form], timeout=60)) == {"a b+%41": data}
    link, visitor = web.share("/")
    assert link["url"].startswith(proxy.web_url) and visitor.read("a b+%41") == data


def test_busy_caddy_passes_the_whole_reply_to_a_post(cluster, account, monkeypatch):
    # Each of its threads pauses after a write, so the reply arrives before Caddy has seen the end of the request's body.
    busy = "strace -D -f -qq -o /dev/null -e trace=write -e inject=write:delay_exit=50000"
    with proxied(cluster, "caddy", runner=busy.split()) as proxy:
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", proxy.cert)
        web, data = Web.login(proxy, account), random.randbytes(200_000)
        (account.home / "f").write_bytes(data)
        for _ in range(3):
            assert web.zip("/", "f") == {"f": data}


def test_no_redirect_leaves_https(cluster, gateway, account):
    def target(gateway, headers):
        location = Client(gateway, account).get("/f", "OPEN", noredirect="true", headers=headers)
        return location.split("/webhdfs")[0]

    Client(gateway, account).create("/f", b"data")
    host = {"Host": "files.test"}
    assert target(gateway, host) == "http://files.test"
    for sign in {"X-Forwarded-Proto": "HTTPS, http"}, {"Forwarded": 'for=192.0.2.1;proto="https"'}:
        assert target(gateway, host | sign) == "https://files.test"
    public = cluster.gateway("--public-url", "https://files.test")
    port = urlsplit(public.webhdfs_url).port
    for authority in "files.test", f"hdfs.test:{port}", "localhost:1":
        assert target(public, {"Host": authority}) == "https://" + authority
    for authority in f"localhost:{port}", f"127.0.0.1:{port}":
        assert target(public, {"Host": authority}) == "http://" + authority
    with_peer = cluster.gateway("--webhdfs-peer", gateway.webhdfs_url)
    assert target(with_peer, host) == gateway.webhdfs_url
    assert target(with_peer, host | {"X-Forwarded-Proto": "https"}) == "https://files.test"
    public.stop()
    with_peer.stop()


@pytest.mark.parametrize(("size", "is_refused"), [(256 << 10, False), ((256 << 10) + 1, True), (16 * MIB, True)])
def test_header_limit(gateway, size, is_refused):
    head = b"GET / HTTP/1.1\r\nHost: localhost\r\nX-Large: ".ljust(size - 4, b"x") + b"\r\n\r\n"
    for url in map(urlsplit, [gateway.s3_url, gateway.webhdfs_url, gateway.web_url]):
        with socket.create_connection((url.hostname, url.port), timeout=60) as connection:
            connection.sendall(head)
            assert (int(connection.makefile("rb").readline().split()[1]) == 431) == is_refused
