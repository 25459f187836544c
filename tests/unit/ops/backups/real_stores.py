"""Real object store servers on loopback: SeaweedFS (S3) and Azurite (Azure Blob Storage)."""

from __future__ import annotations

import base64
import hmac
import http.client
import json
import os
import shutil
import subprocess
import time
from contextlib import ExitStack, closing, contextmanager
from email.utils import formatdate
from pathlib import Path

import pytest
from raftstorage.ops.local import free_ports

CACHE = Path(__file__).resolve().parents[4] / ".cache"
START_TIMEOUT_SECONDS = 120
BUCKET = "backups"
SEAWEEDFS_SERVERS = ("master", "volume", "filer", "s3")


def find_program(name, directory, advice):
    found = shutil.which(name) or shutil.which(name, path=CACHE / directory)
    if found is None:
        pytest.skip(f"{name} is not installed: {advice}")
    return found


@contextmanager
def run_server(command, directory, prepare, environment=None):
    """Run `command`, and call `prepare` until the server accepts it."""
    from botocore.exceptions import BotoCoreError, ClientError  # a quick run imports this module without botocore

    log = directory / "server.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            cwd=directory,
            env={"PATH": os.environ["PATH"], "HOME": str(directory), **(environment or {})},
            stdout=output,
            stderr=subprocess.STDOUT,
        )
    try:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while True:
            try:
                prepare()
                break
            except (OSError, BotoCoreError, ClientError) as error:
                if process.poll() is not None or time.monotonic() > deadline:
                    pytest.fail(f"{command[0]} did not start: {error}\n{log.read_text()[-3000:]}")
                time.sleep(0.2)
        yield
    finally:
        process.kill()
        process.wait()


@contextmanager
def seaweedfs(directory, host="127.0.0.1", options=()):
    """Yield the URL of a bucket, and the environment variables that give access to it. S3 listens on `host`."""
    import boto3
    from botocore.config import Config

    weed = find_program("weed", "seaweedfs/bin", "tests/run installs SeaweedFS where micromamba is available")
    names = [f"{server}.port{kind}" for server in SEAWEEDFS_SERVERS for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    identity = {
        "name": "tests",
        "credentials": [{"accessKey": "key", "secretKey": "secret"}],
        "actions": ["Admin"],
    }
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = [weed, "server", "-s3", "-dir=.", "-s3.config=s3.json", "-master.telemetry=false"]
    command += ["-master.peers=none"]  # skips the election
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-s3.ip.bind={host}", "-s3.port.iceberg=0"]
    command += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
    command += ["-master.volumeSizeLimitMB=256", "-volume.max=30", "-volume.minFreeSpace=0", *options]
    command += [f"-{name}={port}" for name, port in ports.items()]
    endpoint = f"http://{host}:{ports['s3.port']}"
    client = boto3.client(
        "s3",
        "us-east-1",
        endpoint_url=endpoint,
        aws_access_key_id="key",
        aws_secret_access_key="secret",  # noqa: S106 - a dummy
        config=Config(retries={"total_max_attempts": 1}, proxies={}),
    )

    def prepare():
        if not client.list_buckets()["Buckets"]:
            client.create_bucket(Bucket=BUCKET)
        for key in ("ready-1", "ready-2"):  # a new server accepts one write, then delays the next for 15 seconds
            client.put_object(Bucket=BUCKET, Key=key, Body=b"x" * 10_000)

    with ExitStack() as stack:
        for server in SEAWEEDFS_SERVERS:  # SeaweedFS always creates these sockets, and leaves them when killed
            path = Path(f"/tmp/seaweedfs-{server}-grpc-{ports[f'{server}.port.grpc']}.sock")  # noqa: S108
            stack.callback(path.unlink, missing_ok=True)
        stack.enter_context(closing(client))
        stack.enter_context(run_server(command, directory, prepare))
        yield (
            f"s3://{BUCKET}",
            {
                "AWS_ACCESS_KEY_ID": "key",
                "AWS_SECRET_ACCESS_KEY": "secret",
                "AWS_REGION": "us-east-1",
                "AWS_ENDPOINT_URL": endpoint,
                "AWS_EC2_METADATA_DISABLED": "true",
            },
        )


@contextmanager
def azurite(directory):
    """Yield the URL of a container, and the environment variables that give access to it."""
    program = find_program(
        "azurite-blob", "azurite/node_modules/.bin", "run `npm install --prefix .cache/azurite azurite`"
    )
    (port,) = free_ports(1)
    account, key = "tests", b"secret"
    command = [program, "--blobHost", "127.0.0.1", "--blobPort", str(port), "--location", str(directory)]
    command += ["--disableTelemetry", "--skipApiVersionCheck", "--silent"]

    def create_container():
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        lines = ["PUT", *[""] * 11, *(f"{name}:{value}" for name, value in headers.items())]
        lines += [f"/{account}/{account}/{BUCKET}", "restype:container"]
        signature = base64.b64encode(hmac.digest(key, "\n".join(lines).encode(), "sha256")).decode()
        headers["Authorization"] = f"SharedKey {account}:{signature}"
        with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("PUT", f"/{account}/{BUCKET}?restype=container", headers=headers)
            assert connection.getresponse().status == 201

    encoded_key = base64.b64encode(key).decode()
    with run_server(command, directory, create_container, {"AZURITE_ACCOUNTS": f"{account}:{encoded_key}"}):
        yield (
            f"az://{BUCKET}",
            {
                "AZURE_STORAGE_ACCOUNT_NAME": account,
                "AZURE_STORAGE_ACCOUNT_KEY": encoded_key,
                "AZURE_STORAGE_ENDPOINT": f"http://127.0.0.1:{port}/{account}",
            },
        )
