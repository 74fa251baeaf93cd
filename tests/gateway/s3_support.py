"""What the S3 tests share: a bucket with its clients, and signed requests that no SDK would send."""

import base64
import contextlib
import hashlib
import http.client
import re
import secrets
import zlib
from dataclasses import dataclass
from urllib.parse import urlsplit

import pytest
import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

MIB = 1 << 20
ALGORITHMS = ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"]


@contextlib.contextmanager
def refused(code, status=None):
    with pytest.raises(ClientError) as caught:
        yield caught
    response = caught.value.response
    assert response["Error"]["Code"] == code, response["Error"]
    # A response to HEAD has no document.
    assert code.isdigit() or response["Error"].get("Message")
    assert status in (None, response["ResponseMetadata"]["HTTPStatusCode"])


def unique_name():
    return f"bucket-{secrets.token_hex(4)}"


def b64(data):
    return base64.b64encode(data).decode()


def etag(data):
    return f'"{hashlib.md5(data).hexdigest()}"'


def digest(algorithm, data):
    """Computes a checksum. The CRCs that Python lacks are computed bit by bit, so they suit only short data."""
    if algorithm == "CRC32":
        return zlib.crc32(data).to_bytes(4)
    if algorithm.startswith("SHA"):
        return hashlib.new(algorithm, data).digest()
    size, polynomial = {"CRC32C": (4, 0x82F63B78), "CRC64NVME": (8, 0x9A6C9329AC4BC9B5)}[algorithm]
    crc = ones = (1 << 8 * size) - 1
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ polynomial * (crc & 1)
    return (crc ^ ones).to_bytes(size)


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def code(self):
        found = re.search(rb"<Code>(\w+)</Code>", self.body)
        return found and found[1].decode()


def reply_of(connection):
    with contextlib.closing(connection):
        response = connection.getresponse()
        return Reply(response.status, response.headers, response.read())


class Bucket:
    """A bucket of an account. Other attributes are boto3's operations, with the bucket filled in."""

    def __init__(self, gateway, account, create=True, name="data", region="us-east-1", **config):
        self.gateway, self.account, self.name, self.dir = gateway, account, name, account.home / name
        self.s3 = gateway.s3(account, region=region, max_pool_connections=32, **config)
        self.signer = SigV4Auth(Credentials(account.key, account.secret), "s3", region)
        if create:
            self.create_bucket()

    def __getattr__(self, operation):
        return lambda **arguments: getattr(self.s3, operation)(Bucket=self.name, **arguments)

    def put(self, key, body=b"", **arguments):
        return self.put_object(Key=key, Body=body, **arguments)

    def get(self, key, **arguments):
        return self.get_object(Key=key, **arguments)["Body"].read()

    def keys(self, **arguments):
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=self.name, **arguments)
        return [entry["Key"] for page in pages for entry in page.get("Contents", [])]

    def anonymous(self, path, method="GET", **options):
        return requests.request(method, f"{self.gateway.s3_url}/{self.name}/{path}", **options)

    def upload(self, key, parts, **arguments):
        """Uploads the parts, and returns the arguments of the completion."""
        upload = {"Key": key, "UploadId": self.create_multipart_upload(Key=key, **arguments)["UploadId"]}
        algorithm = {name: value for name, value in arguments.items() if name == "ChecksumAlgorithm"}
        listed = []
        for number, body in enumerate(parts, 1):
            reply = self.upload_part(**upload, PartNumber=number, Body=body, **algorithm)
            kept = {name: value for name, value in reply.items() if name == "ETag" or name.startswith("Checksum")}
            listed.append({"PartNumber": number, **kept})
        return {**upload, "MultipartUpload": {"Parts": listed}}

    def sign(self, method, path, headers=(), payload="UNSIGNED-PAYLOAD"):
        """Returns a signed request. The path is used as it is, without removing dot segments."""
        headers = {"x-amz-content-sha256": payload, **dict(headers)}
        request = AWSRequest(method, self.gateway.s3_url + path, headers=headers)
        self.signer._normalize_url_path = lambda path: path
        self.signer.add_auth(request)
        return request

    def start(self, request, length, unsigned=()):
        """Sends the head of a request, and returns the connection."""
        connection = http.client.HTTPConnection(urlsplit(self.gateway.s3_url).netloc, timeout=60)
        target = request.url.removeprefix(self.gateway.s3_url)
        connection.putrequest(request.method, target, skip_host="Host" in request.headers)
        for name, value in [*request.headers.items(), *dict(unsigned).items(), ("Content-Length", length)]:
            connection.putheader(name, value)
        connection.endheaders()
        return connection

    def send(self, request, body=b"", unsigned=()):
        connection = self.start(request, len(body), unsigned)
        connection.send(body)
        return reply_of(connection)

    def raw(self, method, path, body=b"", headers=(), payload="UNSIGNED-PAYLOAD"):
        return self.send(self.sign(method, path, headers, payload), body)


def put_signed_chunks(bucket, chunks, length, change=lambda body: body, trailer=None):
    """Sends `data/key` in signed chunks. `trailer` is the CRC32 that follows them."""
    headers = {"x-amz-decoded-content-length": str(length), "Content-Encoding": "aws-chunked"}
    headers |= {"x-amz-trailer": "x-amz-checksum-crc32"} if trailer else {}
    request = bucket.sign("PUT", "/data/key", headers, "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" + "-TRAILER" * bool(trailer))
    signatures, body = [request.headers["Authorization"][-64:]], b""

    def sign(kind, *hashed):
        lines = [f"AWS4-HMAC-SHA256-{kind}", request.context["timestamp"], bucket.signer.credential_scope(request)]
        lines += [signatures[-1], *(hashlib.sha256(data).hexdigest() for data in hashed)]
        signatures.append(bucket.signer.signature("\n".join(lines), request))
        return signatures[-1].encode()

    for chunk in chunks:
        body += b"%x;chunk-signature=%s\r\n%s\r\n" % (len(chunk), sign("PAYLOAD", b"", chunk), chunk)
    if trailer:
        field = f"x-amz-checksum-crc32:{trailer}".encode()
        body = body[:-2] + b"%s\r\nx-amz-trailer-signature:%s\r\n\r\n" % (field, sign("TRAILER", field + b"\n"))
    return bucket.send(request, change(body))
