"""The file browser's API: thumbnails. Pillow writes the pictures and reads the results."""

import io
import os
import re
import struct
import subprocess
import zlib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import BIN, run, until
from PIL import Image, ImageOps
from web_client import Web, create


@pytest.fixture
def web(gateway, account):
    return Web.login(gateway, account)


def encode(image, kind="PNG", **options):
    data = io.BytesIO()
    image.save(data, kind, **options)
    return data.getvalue()


def quadrants():
    image = Image.new("RGB", (800, 400), "red")
    for colour, corner in {"lime": (400, 0), "blue": (0, 200), "white": (400, 200)}.items():
        image.paste(Image.new("RGB", (400, 200), colour), corner)
    return image


def corners(image):
    pixels = [image.convert("RGB").getpixel((image.width * x // 4, image.height * y // 4)) for x in (1, 3) for y in (1, 3)]
    return [[value > 127 for value in pixel] for pixel in pixels]


def request(web, path, expect=200, **headers):
    return web.send("GET", "thumbnail", expect, params={"path": path}, headers=headers)


def thumbnail(web, path):
    response = request(web, path)
    image = Image.open(io.BytesIO(response.content))
    assert response.headers["Content-Type"] == Image.MIME[image.format]
    assert response.headers["Content-Security-Policy"].startswith("sandbox;")
    return image


def reason(web, path):
    return request(web, path, 204).headers["Dfs-Reason"]


def test_formats_and_orientations(account, web):
    source = quadrants()
    files = {kind: encode(source, kind) for kind in ("JPEG", "PNG", "GIF", "WEBP")}
    files |= {"progressive": encode(source, "JPEG", progressive=True), "cmyk": encode(source.convert("CMYK"), "JPEG")}
    files["animated"] = encode(source, "GIF", save_all=True, append_images=[ImageOps.invert(source)])
    for kind, orientation in [("WEBP", 6), ("PNG", 6), *(("JPEG", number) for number in range(2, 9))]:
        exif = Image.Exif()
        exif[0x0112] = orientation
        files[f"{kind}-{orientation}"] = encode(source, kind, exif=exif)
    create(account, files)
    for name, data in files.items():
        found, upright = thumbnail(web, name), ImageOps.exif_transpose(Image.open(io.BytesIO(data)))
        assert found.size == ((384, 192) if upright.width == 800 else (192, 384)), name
        assert corners(found) == corners(upright) and not found.getexif(), name

    for size, wanted in {(1, 1): (1, 1), (384, 7): (384, 7), (385, 385): (384, 384), (1, 5000): (1, 384)}.items():
        web.put("clear", encode(Image.new("RGBA", size)), conflict="replace")
        found = thumbnail(web, "clear")
        assert (found.size, found.getpixel((0, 0))[3]) == (wanted, 0)


def test_corrupt_and_huge_pictures_have_none(gateway, account, web):
    small = encode(quadrants())
    # 16 bits for each of four channels need all of a worker's memory.
    head = b"IHDR" + struct.pack(">IIBBBBB", 8192, 8192, 16, 6, 0, 0, 0)
    deep = small[:12] + head + struct.pack(">I", zlib.crc32(head)) + small[33:]
    corrupt = {"empty": b"", "cut": small[:200], "html": b"<script>1</script>", "noise": b"\xff\xd8\xff" + bytes(5000)}
    create(account, {**corrupt, "deep": deep, "padded": small})
    create(account, {str(width): encode(Image.new("1", (width, 8192))) for width in (8192, 8193)})
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda name: reason(web.through(gateway), name), [*corrupt, "8193"] * 3)) == {"undecodable"}
    assert reason(web, "deep") == "too-costly"
    assert thumbnail(web, "8192").size == (384, 384)
    os.truncate(account.home / "padded", 64 << 20)
    assert thumbnail(web, "padded").size == (384, 192)
    os.truncate(account.home / "padded", (64 << 20) + 1)
    assert reason(web, "padded") == "too-large"
    request(web, "/", 409)
    until("no worker is left", lambda: run("pgrep", "--parent", gateway.process.pid, check=False).returncode == 1)


def test_worker_limits_itself_before_it_reads():
    wanted = {"cpu time": "5", "data size": str(512 << 20), "open files": "0", "core file size": "0"}

    def limits():
        text = Path(f"/proc/{worker.pid}/limits").read_text()
        return {name: re.search(rf"Max {name} +\S+ +(\S+)", text)[1] for name in wanted}

    with subprocess.Popen([BIN / "dfs-gateway", "render-thumbnail"], stdin=subprocess.PIPE) as worker:
        until("the hard limits are set", lambda: limits() == wanted)


def test_every_request_checks_permissions(account, web):
    create(account, {"album/a": encode(quadrants()), "private": encode(quadrants())})
    (account.home / "album/out").symlink_to("../private")
    (link, visitor), (_, locked) = web.share("album"), web.share("album", password="12345678")
    tag = {"If-None-Match": request(web, "album/a").headers["ETag"]}
    request(web, "private")
    assert thumbnail(visitor, "a").size == (384, 192)
    request(visitor, "a", 304, **tag)
    request(visitor, "out", 404)
    request(web.share("album/a")[1], "out", 404)
    request(locked, "a", 401, **tag)
    request(Web(web.url), "album/a", 401, **tag)
    (account.home / "album/a").write_bytes(encode(Image.new("RGB", (5, 5))))
    tag = {"If-None-Match": request(visitor, "a", **tag).headers["ETag"]}
    assert thumbnail(visitor, "a").size == (5, 5)
    (account.home / "album/a").chmod(0)
    request(web, "album/a", 403, **tag)
    request(visitor, "a", 403)
    web.delete("links", id=link["id"])
    request(visitor, "a", 404)
