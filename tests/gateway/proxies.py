"""Runs nginx and Caddy with the configurations of the guide, on free loopback ports."""

import contextlib
import os
import re
import socket
import subprocess
from pathlib import Path
from types import SimpleNamespace

from harness import run, until

GUIDE = Path(__file__).parents[2] / "docs/guide/proxy.md"
# The guide's host name and the gateway's default port, by interface.
SITES = {"s3": ("s3.example.com", 9000), "webhdfs": ("hdfs.example.com", 9870), "http": ("files.example.com", 8080)}
NGINX_MAIN = """daemon off; master_process off; pid {dir}/pid; events {{}}
http {{ client_body_temp_path {dir}/t; proxy_temp_path {dir}/t; fastcgi_temp_path {dir}/t; uwsgi_temp_path {dir}/t;
scgi_temp_path {dir}/t; access_log {dir}/access.log; {sites} }}"""
# Java does not send the name `localhost` in its TLS handshake.
CADDY_MAIN = "{{\n admin off\n auto_https off\n default_sni localhost\n default_bind 127.0.0.1\n}}\n{sites}"


def certificate(directory):
    """Returns a certificate for localhost and its key, which it creates on the first call."""
    cert, key = directory / "fullchain.pem", directory / "key.pem"
    if not cert.exists():
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
        run(*request.split(), "-addext", "subjectAltName=DNS:localhost", "-out", cert, "-keyout", key)
    return cert, key


def accepts(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def proxied(cluster, program, count=1, runner=()):
    """Starts a gateway behind `nginx` or `caddy`, and yields the proxy's URLs and certificate. nginx can balance `count` of them."""
    # The sockets keep other processes, and the gateway itself, from taking the ports.
    reserved = {name: socket.create_server(("127.0.0.1", 0)) for name in SITES}
    ports = {name: listener.getsockname()[1] for name, listener in reserved.items()}
    urls = {name: f"https://localhost:{port}" for name, port in ports.items()}
    gateways, (cert, _) = [cluster.gateway("--public-url", urls["http"]) for _ in range(count)], certificate(cluster.dir)
    gateway = gateways[0]
    directory = gateway.files.with_suffix("." + program)
    directory.mkdir()
    sites = re.search(rf"^## {program}\n.*?^```text\n(.*?)^```", GUIDE.read_text(), re.DOTALL | re.MULTILINE | re.IGNORECASE)[1]
    sites = sites.replace("/etc/ssl/dfs", str(cluster.dir))
    for name, (host, default) in SITES.items():
        upstream = gateway.addresses[name]
        if count > 1:
            servers = "".join(f"server {each.addresses[name]};" for each in gateways)
            sites, upstream = f"{sites}upstream {name} {{ {servers} }}", name
        sites = sites.replace(f"127.0.0.1:{default}", upstream)
        sites = re.sub(rf"listen 443( ssl;\s+server_name) {host}", rf"listen 127.0.0.1:{ports[name]}\1 localhost", sites)
        sites = sites.replace(host, urls[name])
    assert "example.com" not in sites and "listen 443" not in sites
    config, log = directory / "config", cluster.dir / f"{gateway.files.name}-{program}.log"
    config.write_text((NGINX_MAIN if program == "nginx" else CADDY_MAIN).format(dir=directory, sites=sites))
    arguments = ["-e", log, "-c", config] if program == "nginx" else ["run", "--adapter", "caddyfile", "--config", config]
    env = {**os.environ, **dict.fromkeys(["HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"], str(directory))}
    env["PATH"] += ":/usr/sbin"
    for listener in reserved.values():
        listener.close()
    with log.open("ab") as output, subprocess.Popen([*runner, program, *arguments], stderr=output, env=env) as process:
        try:
            until(f"{program} serves", lambda: process.poll() is not None or all(map(accepts, ports.values())))
            assert process.poll() is None, log.read_text()
            yield SimpleNamespace(s3_url=urls["s3"], webhdfs_url=urls["webhdfs"], web_url=urls["http"], cert=str(cert), gateways=gateways)
        finally:
            process.kill()
            for each in gateways:
                each.stop()
