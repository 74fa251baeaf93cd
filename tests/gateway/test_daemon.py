"""The daemon under all interfaces: TLS, limits, shutdown, outages, metrics and its state directory."""

import http.client
import json
import os
import shutil
import signal
import socket
import ssl
import threading
from urllib.parse import urlsplit

import pytest
import requests
from botocore.exceptions import ClientError
from harness import BIN, Cluster, run, until

MIB = 1 << 20


def certificate(directory, name, days=2):
    cert, key = directory / f"{name}.pem", directory / f"{name}.key"
    run(
        *["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", days],
        *("-subj", f"/CN={name}", "-addext", "subjectAltName=IP:127.0.0.1", "-out", cert, "-keyout", key),
    )
    return cert, key


def address(url):
    return urlsplit(url).hostname, urlsplit(url).port


def bucket(gateway, account, **config):
    s3 = gateway.s3(account, **config)
    s3.create_bucket(Bucket="files")
    return s3


def begin_put(gateway, s3, key, length):
    """Sends the headers of a PUT, and waits until the gateway asks for the body."""
    url = urlsplit(s3.generate_presigned_url("put_object", {"Bucket": "files", "Key": key}))
    connection = socket.create_connection(address(gateway.s3_url), timeout=30)
    headers = f"Host: {url.netloc}\r\nContent-Length: {length}\r\nExpect: 100-continue\r\n"
    connection.sendall(f"PUT {url.path}?{url.query} HTTP/1.1\r\n{headers}\r\n".encode())
    assert connection.recv(100).startswith(b"HTTP/1.1 100")
    return connection


def status_of(call):
    try:
        return call()["ResponseMetadata"]["HTTPStatusCode"]
    except ClientError as error:
        return error.response["ResponseMetadata"]["HTTPStatusCode"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--s3", "0.0.0.0:0"], "TLS is required beyond loopback"),
        (["--webhdfs", "[::]:0"], "TLS is required beyond loopback"),
        (["--s3", ":0", "--http", "0.0.0.0:0"], "TLS is required beyond loopback"),
        (["--http", "80 80"], "expected [HOST][:PORT]"),
        (["--s3", ":0", "--tls-cert", "/dev/null", "--tls-key", "/dev/null"], "expected certificates in PEM format"),
        (["--s3", ":0", "--public-url", "files.example.com"], "expected a URL"),
        (["--s3", ":0", "--state-dir", "/missing/state"], "cannot create the state directory"),
        (["--s3", ":0", "--state-dir", "/"], "must belong to root and have mode 0700"),
    ],
)
def test_unsafe_or_wrong_options_are_refused(cluster, options, message):
    command = [BIN / "dfs-gateway", "--master", cluster.master, "--admin", "off", *options]
    result = run(*command, check=False, env=cluster.env)
    assert result.returncode in (1, 2) and message in result.stderr, result.stderr


def test_tls_serves_every_interface_and_follows_a_renewal(cluster, account, tmp_path):
    (cert, key), (new_cert, new_key) = certificate(tmp_path, "old"), certificate(tmp_path, "new")
    gateway = cluster.gateway("--tls-cert", cert, "--tls-key", key)
    s3, data = bucket(gateway, account, verify=str(cert)), os.urandom(3 * MIB + 1)
    s3.put_object(Bucket="files", Key="a", Body=data)
    auth = (account.key, account.secret)
    assert requests.get(f"{gateway.webhdfs_url}/webhdfs/v1/files/a?op=OPEN", auth=auth, verify=cert).content == data
    assert requests.get(gateway.web_url, verify=cert).status_code == 200
    with pytest.raises(requests.ConnectionError):
        requests.get(gateway.web_url.replace("https", "http"))

    shutil.copy(new_key, key)
    shutil.copy(new_cert, cert)
    until("the new certificate is served", lambda: ssl.get_server_certificate(address(gateway.s3_url)) == cert.read_text())
    gateway.stop()


def test_the_expiry_of_a_certificate_shows(cluster, tmp_path):
    # From 2050 on, a certificate has another format for its times.
    (cert, key), (far_cert, far_key) = certificate(tmp_path, "soon"), certificate(tmp_path, "far", 20_000)
    expired = run("openssl", "x509", "-in", cert, "-key", key, "-days", -1).stdout
    gateway = cluster.gateway("--tls-cert", cert, "--tls-key", key)

    def state():
        lines = requests.get(f"{gateway.admin_url}/metrics").text.splitlines()
        (left,) = (float(line.split()[1]) for line in lines if line.startswith("dfs_gateway_certificate_left_seconds"))
        return round(left / 86400), requests.get(f"{gateway.admin_url}/readyz").status_code

    def doctor():
        findings = json.loads(cluster.dfs("--json", "doctor", "--etc", tmp_path, check=False).stdout)
        return [finding["level"] for finding in findings if str(cert) in finding["what"]]

    assert (state(), doctor()) == ((2, 200), ["advice"])
    shutil.copy(far_key, key)
    shutil.copy(far_cert, cert)
    until("the renewal shows", lambda: state() == (20_000, 200))
    assert doctor() == ["good"]
    cert.write_text(far_cert.read_text() + expired)
    until("the chain's expiry shows", lambda: state() == (0, 503))
    until("it is logged", lambda: "has expired" in gateway.log.read_text())
    gateway.stop()
    (tmp_path / "dfs").mkdir()
    (tmp_path / "dfs/gateway.toml").write_text(f'tls-cert = "{cert}"')
    assert doctor() == ["wrong"]


def test_an_account_at_its_request_limit_is_refused_and_others_are_not(cluster, account):
    gateway = cluster.gateway("--max-requests", 2)
    s3 = bucket(gateway, account)
    first = begin_put(gateway, s3, "a", 1)
    assert status_of(s3.list_buckets) == 200
    second = begin_put(gateway, s3, "b", 1)
    assert status_of(s3.list_buckets) == 503
    auth = (account.key, account.secret)
    assert requests.get(f"{gateway.webhdfs_url}/webhdfs/v1/?op=GETFILESTATUS", auth=auth).status_code == 503
    assert status_of(gateway.s3(cluster.account()).list_buckets) == 200
    first.close()
    until("the slot is free", lambda: status_of(s3.list_buckets) == 200)
    second.close()
    gateway.stop()


def test_idle_connections_give_way_and_busy_ones_do_not(cluster, account):
    gateway = cluster.gateway("--max-connections", 8)
    s3 = bucket(gateway, account)
    upload = begin_put(gateway, s3, "a", 1)
    idle = [socket.create_connection(address(gateway.s3_url)) for _ in range(20)]
    assert status_of(gateway.s3(account).list_buckets) == 200
    upload.sendall(b"x")
    assert upload.recv(100).startswith(b"HTTP/1.1 200")
    for connection in [upload, *idle]:
        connection.close()
    gateway.stop()


def test_oversized_headers_are_refused(gateway):
    connection = http.client.HTTPConnection(*address(gateway.web_url), timeout=30)
    try:
        connection.request("GET", "/", headers={"X-Large": "x" * MIB})
        assert connection.getresponse().status == 431
    except ConnectionError:
        pass  # The gateway may close the connection before the request is complete.
    assert requests.get(gateway.web_url, headers={"X-Large": "x" * (100 << 10)}).status_code == 200


def test_sigterm_lets_an_upload_finish(cluster, account):
    gateway = cluster.gateway()
    upload = begin_put(gateway, bucket(gateway, account), "a", 2)
    upload.sendall(b"1")
    gateway.process.send_signal(signal.SIGTERM)

    def refuses():
        with socket.socket() as probe:
            return probe.connect_ex(address(gateway.s3_url)) != 0

    until("the listener is closed", refuses)
    upload.sendall(b"2")
    assert upload.recv(100).startswith(b"HTTP/1.1 200")
    assert gateway.process.wait(30) == 0
    assert (account.home / "files/a").read_bytes() == b"12"


def test_a_download_fails_if_the_file_changes_in_place(gateway, account):
    s3, path = bucket(gateway, account), account.home / "files/a"
    path.write_bytes(bytes(48 * MIB))
    response = requests.get(s3.generate_presigned_url("get_object", {"Bucket": "files", "Key": "a"}), stream=True)
    with path.open("r+b") as file:
        file.write(b"new")
    with pytest.raises(requests.exceptions.ChunkedEncodingError):
        b"".join(response.iter_content(MIB))


def test_an_abandoned_upload_expires(cluster, account):
    # Its own state directory, so that the short expiry spares the uploads of other tests.
    state = cluster.mount / "expiring"
    run("cp", "-a", cluster.mount / ".dfs-gateway", state)
    patient = cluster.gateway("--state-dir", "/expiring")
    s3 = bucket(patient, account)
    upload = s3.create_multipart_upload(Bucket="files", Key="a")["UploadId"]
    s3.upload_part(Bucket="files", Key="a", UploadId=upload, PartNumber=1, Body=b"x")
    assert list(state.glob("uploads/*/*/*"))
    patient.stop()
    gateway = cluster.gateway("--upload-expiry", "2s", "--state-dir", "/expiring")
    s3 = gateway.s3(account)
    until("the upload expires", lambda: "Uploads" not in s3.list_multipart_uploads(Bucket="files"))
    until("its parts are deleted", lambda: not list(state.glob("uploads/*/*/*")))
    shutil.rmtree(state)
    assert gateway.process.wait(30) == 1
    assert "the state directory /expiring was removed" in gateway.log.read_text()


def test_the_state_is_invisible_even_to_root_and_has_no_trash(cluster, gateway):
    admin = cluster.account(uid=0, root="/")
    (cluster.mount / "statelink").symlink_to("/.dfs-gateway")

    def get(path, op):
        return requests.get(f"{gateway.webhdfs_url}/webhdfs/v1{path}?op={op}", auth=(admin.key, admin.secret))

    names = [entry["pathSuffix"] for entry in get("/", "LISTSTATUS").json()["FileStatuses"]["FileStatus"]]
    assert "statelink" in names and ".dfs-gateway" not in names
    for directory in ("/.dfs-gateway", "/statelink"):
        assert get(f"{directory}/keys/{admin.key}", "OPEN").status_code == 403
    assert status_of(lambda: gateway.s3(admin).get_object(Bucket="statelink", Key=f"keys/{admin.key}")) in (403, 404)
    (cluster.mount / "statelink").unlink()
    cluster.dfs("key", "revoke", admin.key)
    assert admin.key not in cluster.dfs("trash", "list", cluster.mount, "--all").stdout


def test_metrics_count_requests_and_bytes(cluster, account):
    gateway = cluster.gateway()
    s3 = bucket(gateway, account)
    s3.put_object(Bucket="files", Key="a", Body=bytes(5000))
    assert status_of(lambda: s3.head_object(Bucket="files", Key="b")) == 404
    lines = requests.get(f"{gateway.admin_url}/metrics").text.splitlines()
    metrics = {line.rsplit(" ", 1)[0]: float(line.rsplit(" ", 1)[1]) for line in lines if not line.startswith("#")}
    assert metrics['dfs_gateway_responses_total{interface="s3",status="2xx"}'] == 2
    assert metrics['dfs_gateway_responses_total{interface="s3",status="4xx"}'] == 1
    assert metrics['dfs_gateway_received_bytes_total{interface="s3"}'] == 5000
    assert requests.get(f"{gateway.admin_url}/readyz").status_code == 200
    gateway.stop()


def test_conditional_uploads_survive_a_failover_and_a_crash_of_all_masters():
    with Cluster("--masters", 3) as cluster:
        gateway = cluster.gateway()
        s3, stop, results = bucket(gateway, cluster.account()), threading.Event(), []

        def upload():
            while not stop.is_set():
                key = str(len(results))
                results.append(status_of(lambda key=key: s3.put_object(Bucket="files", Key=key, Body=key, IfNoneMatch="*")))

        def progress():
            count = len(results)
            until("uploads continue", lambda: len(results) >= count + 10, 60)

        writer, masters = threading.Thread(target=upload), ["master1", "master2", "master3"]
        writer.start()
        try:
            for victims in (masters[:1], masters):
                progress()
                for action in ("kill", "start"):
                    # A master is only ready once its group has a leader.
                    threads = [threading.Thread(target=cluster.dev, args=(action, name)) for name in victims]
                    for thread in threads:
                        thread.start()
                    for thread in threads:
                        thread.join()
            progress()
        finally:
            stop.set()
            writer.join()
        assert set(results) == {200}
        for key in map(str, range(len(results))):
            assert s3.get_object(Bucket="files", Key=key)["Body"].read() == key.encode()
