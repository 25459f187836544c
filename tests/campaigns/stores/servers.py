"""Installs and runs real S3 servers on loopback, with dummy keys: MinIO, Ceph's RADOS Gateway and Garage."""

import json
import os
import subprocess
import tempfile
import time
import uuid
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from raftstorage.ops.local import free_ports

KEY, SECRET = "dummy-key", "dummy-secret"
START_SECONDS = 300
#: ext4 allows 65,000 hard links to a file.
MAX_LINKS = 50_000
QUIET = {"stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}


class Server:
    """One server. `installed` has its programs, and `scratch` receives its data and logs.

    Only MinIO can listen on another `host`, which must be in a test's own network.
    """

    region, key, secret = "us-east-1", KEY, SECRET
    #: The kinds of bucket that the store has, and those in which it honours conditional PUT.
    bucket_kinds = conditional_kinds = ("plain", "versioned", "locked")

    def __init__(self, installed, scratch, host="127.0.0.1"):
        self.host = host
        self.installed, self.scratch = Path(installed).resolve(), Path(scratch).resolve()
        self.scratch.mkdir(parents=True, exist_ok=True)
        self.port, self.processes = free_ports(1)[0], {}
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(self.scratch)}

    @property
    def variables(self):
        return {
            "AWS_ENDPOINT_URL": f"http://{self.host}:{self.port}",
            "AWS_ACCESS_KEY_ID": self.key,
            "AWS_SECRET_ACCESS_KEY": self.secret,
            "AWS_REGION": self.region,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def client(self, service="s3"):
        config = Config(
            retries={"total_max_attempts": 1}, proxies={}, request_checksum_calculation="when_required"
        )
        return boto3.client(
            service,
            self.region,
            endpoint_url=self.variables["AWS_ENDPOINT_URL"],
            config=config,
            aws_access_key_id=self.key,
            aws_secret_access_key=self.secret,
        )

    def create_bucket(self, name, *, versioned=False, locked=False):
        client = self.client()
        client.create_bucket(Bucket=name, **({"ObjectLockEnabledForBucket": True} if locked else {}))
        if versioned:
            client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
        if locked:
            rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
            client.put_object_lock_configuration(
                Bucket=name, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule}
            )

    def create_limited_key(self, bucket, policy):
        """Return the variables of a key that has only `policy`, or none if the store has no policies."""
        return {}

    def install(self):
        channel = "--override-channels", "-c", "conda-forge"
        subprocess.run(["micromamba", "create", "-qy", "-p", self.installed, *channel, self.package], check=True)

    def read_version(self):
        return next(self.installed.glob(f"conda-meta/{self.package}-*.json")).stem

    def read_cpu_seconds(self):
        fields = Path(f"/proc/{self.processes['s3'].pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def spawn(self, name, command):
        with (self.scratch / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(command, env=self.environment, stdout=log, **QUIET)

    def prepare(self):
        """Do what must precede the first start."""

    def start(self):
        """Start the process that serves S3, and wait until it accepts the key."""
        self.spawn("s3", self.command())
        client, deadline = self.client(), time.monotonic() + START_SECONDS
        while True:
            try:
                return client.list_buckets()
            except (BotoCoreError, ClientError) as error:
                if time.monotonic() > deadline or any(each.poll() is not None for each in self.processes.values()):
                    raise RuntimeError(f"the server did not start: see the logs in {self.scratch}") from error
                time.sleep(0.3)

    def stop(self, name="s3"):
        """Kill the process that serves S3. `start` continues with the same data and port."""
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def __enter__(self):
        if not self.installed.exists():
            self.install()
        try:
            self.prepare()
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for name in reversed(list(self.processes)):
            self.stop(name)


class MinIO(Server):
    package = "minio-server"

    def prepare(self):
        self.environment["MINIO_SCANNER_SPEED"] = "slowest"  # its work would count as that of the listings

    def apply_lifecycle_rules(self):
        self.stop()
        self.environment["MINIO_SCANNER_SPEED"] = "fastest"
        self.start()

    def create_limited_key(self, bucket, policy):
        role = {"RoleArn": "arn:aws:iam::000000000000:role/ignored", "RoleSessionName": bucket}
        key = self.client("sts").assume_role(**role, Policy=policy)["Credentials"]
        return {
            "AWS_ACCESS_KEY_ID": key["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"],
            "AWS_SESSION_TOKEN": key["SessionToken"],
        }

    def add_delete_markers(self, bucket, prefix, numbers):
        """Clone a real deleted file on the server's disk, under names that sort like old manifests and cuts."""
        client, root = self.client(), self.scratch / "data" / bucket
        for position, number in enumerate(numbers):
            key = f"{prefix}/{('BACKUP', 'CUT')[number % 2]}-999999999999-{number:07}.json"
            if position % MAX_LINKS == 0:
                client.put_object(Bucket=bucket, Key=key, Body=bytes(1000))
                client.delete_object(Bucket=bucket, Key=key)
                original = root / key / "xl.meta"
            else:
                (root / key).mkdir()
                os.link(original, f"{root}/{key}/xl.meta")

    def command(self):
        self.environment |= {
            "MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_SITE_REGION": self.region,
            "MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off",
        }  # fmt: skip
        return [
            self.installed / "bin/minio",
            "server",
            f"--address={self.host}:{self.port}",
            self.scratch / "data",
        ]


class Garage(Server):
    package, region = "garage", "garage"
    key, secret = "GK" + "0" * 24, "0" * 64  # Garage accepts only this form
    bucket_kinds, conditional_kinds = ("plain",), ()

    def prepare(self):
        self.environment["GARAGE_CONFIG_FILE"] = str(config := self.scratch / "garage.toml")
        rpc = f"127.0.0.1:{free_ports(1)[0]}"
        config.write_text(
            f'metadata_dir = "{self.scratch}/meta"\ndata_dir = "{self.scratch}/data"\ndb_engine = "sqlite"\n'
            f'replication_factor = 1\nrpc_bind_addr = "{rpc}"\nrpc_public_addr = "{rpc}"\n'
            f'rpc_secret = "{"0" * 64}"\n'
            f'[s3_api]\ns3_region = "garage"\napi_bind_addr = "127.0.0.1:{self.port}"\n'
        )
        self.spawn("s3", self.command())
        deadline = time.monotonic() + START_SECONDS
        while self.run("status", check=False).returncode and time.monotonic() < deadline:
            time.sleep(0.3)
        node = (self.scratch / "meta/node_key.pub").read_bytes().hex()
        self.run("layout", "assign", "-z", "here", "-c", "10G", node)
        self.run("layout", "apply", "--version", "1")
        self.run("key", "import", "--yes", self.key, self.secret)
        self.run("key", "allow", "--create-bucket", self.key)
        self.stop()

    def run(self, *arguments, check=True):
        command = [self.installed / "bin/garage", *arguments]
        return subprocess.run(
            command, env=self.environment, stdout=subprocess.PIPE, check=check, timeout=60, **QUIET
        )

    def command(self):
        return [self.installed / "bin/garage", "server"]


class Ceph(Server):
    """Debian 13's Ceph, with one monitor and one OSD that keeps its data in memory."""

    conditional_kinds = ("plain",)

    def install(self):
        unpack_debian(self.installed, ["radosgw", "ceph-mon", "ceph-osd"], "trixie")

    def read_version(self):
        return self.run("radosgw", "--version").partition(" (")[0]

    def apply_lifecycle_rules(self):
        self.run("radosgw-admin", "lc", "process", "--bucket=versioned")

    def create_limited_key(self, bucket, policy):
        self.create_user(bucket, bucket, SECRET)
        document = json.loads(policy)
        for statement in document["Statement"]:
            statement["Principal"] = {"AWS": f"arn:aws:iam:::user/{bucket}"}
        self.client().put_bucket_policy(Bucket=bucket, Policy=json.dumps(document))
        return {"AWS_ACCESS_KEY_ID": bucket, "AWS_SECRET_ACCESS_KEY": SECRET}

    def program(self, name, *arguments):
        """Return a command that uses the unpacked C library, so that another Debian release runs too."""
        libraries = next(self.installed.glob("usr/lib/*-linux-gnu"))
        old = self.installed / "lib" / libraries.name
        loader = next(each for folder in (libraries, old) for each in folder.glob("ld-linux*"))
        path = ":".join(map(str, (libraries, old, libraries / "ceph", self.installed / "usr/lib")))
        return [loader, "--library-path", path, self.installed / "usr/bin" / name, *arguments]

    def run(self, name, *arguments):
        done = subprocess.run(self.program(name, *arguments), env=self.environment, stdout=subprocess.PIPE,
                              text=True, timeout=START_SECONDS, **QUIET)  # fmt: skip
        if done.returncode:
            raise RuntimeError(f"{name} failed: {done.stdout[-2000:]}")
        return done.stdout

    def prepare(self):
        here, libraries = self.scratch, next(self.installed.glob("usr/lib/*-linux-gnu"))
        fsid, osd, monitor = uuid.uuid4(), uuid.uuid4(), f"[v2:127.0.0.1:{free_ports(1)[0]}]"
        settings = {
            "fsid": fsid, "mon_host": monitor, "public_addr": "127.0.0.1", "cluster_addr": "127.0.0.1",
            "ms_bind_msgr1": "false", "auth_cluster_required": "none", "auth_service_required": "none",
            "auth_client_required": "none", "ms_mon_client_mode": "crc", "run_dir": here, "crash_dir": here,
            "admin_socket": '""', "log_file": f"{here}/$name.log", "mon_cluster_log_file": f"{here}/cluster.log",
            "mon_data": here / "mon", "osd_data": here / "osd", "rgw_data": here / "rgw",
            "keyring": here / "keyring",
            "plugin_dir": libraries / "ceph", "erasure_code_dir": libraries / "ceph/erasure-code",
            "osd_class_dir": libraries / "rados-classes", "osd_objectstore": "memstore",
            "memstore_device_bytes": 8 << 30, "mon_data_avail_crit": 0, "osd_crush_chooseleaf_type": 0,
            "osd_pool_default_size": 1, "osd_pool_default_min_size": 1, "osd_pool_default_pg_num": 4,
            "osd_pool_default_pg_autoscale_mode": "off", "rgw_thread_pool_size": 32,
            "rgw_frontends": f"beast endpoint=127.0.0.1:{self.port}", "rgw_mime_types_file": os.devnull,
            "rgw_bucket_quota_ttl": 1, "osd_mclock_skip_benchmark": "true",
        }  # fmt: skip
        lines = (f"{name} = {value}" for name, value in settings.items())
        (here / "ceph.conf").write_text("\n".join(["[global]", *lines, ""]))
        (here / "keyring").touch()
        (here / "osd").mkdir()
        self.environment["CEPH_CONF"] = str(here / "ceph.conf")
        self.run("monmaptool", "--create", "--addv", "a", monitor, "--fsid", str(fsid), here / "monmap")
        self.run("ceph-mon", "--mkfs", "-i", "a", "--monmap", here / "monmap")
        self.spawn("mon", self.program("ceph-mon", "-f", "-i", "a"))
        self._ask_monitor(f'{{"prefix": "osd new", "uuid": "{osd}"}}')
        self.run("ceph-osd", "-i", "0", "--mkfs", "--osd-uuid", str(osd))
        self.spawn("osd", self.program("ceph-osd", "-f", "-i", "0"))
        self.create_user("tests", KEY, SECRET)

    def _ask_monitor(self, command):
        """Send a command as the `ceph` program would, with Debian's Python, which is unpacked too."""
        code = (
            "import sys; sys.path.append(sys.argv[1]); import rados; cluster = rados.Rados(conffile=''); "
            "cluster.connect(); sys.exit(cluster.mon_command(sys.argv[2], b'')[0])"
        )
        self.run("python3", "-c", code, self.installed / "usr/lib/python3/dist-packages", command)

    def create_user(self, name, key, secret):
        self.run("radosgw-admin", "user", "create", f"--uid={name}", f"--display-name={name}",
                 f"--access-key={key}", f"--secret-key={secret}")  # fmt: skip

    def command(self):
        return self.program("radosgw", "-f", "-n", "client.rgw.tests")


def unpack_debian(directory, packages, suite):
    """Download packages and their dependencies with a private apt state, and unpack them into `directory`."""
    directory = Path(directory).resolve()
    with tempfile.TemporaryDirectory() as name:
        apt = Path(name)
        for each in ("lists/partial", "archives/partial", "none"):
            (apt / each).mkdir(parents=True)
        (apt / "status").touch()
        targets = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
        mirror = subprocess.check_output(targets, text=True).split()[0]  # the one that this system uses
        keys = "/usr/share/keyrings/debian-archive-keyring.gpg"
        (apt / "sources.list").write_text(f"deb [signed-by={keys}] {mirror} {suite} main\n")
        options = {
            "Dir::State": apt, "Dir::State::status": apt / "status", "Dir::Cache": apt, "Debug::NoLocking": 1,
            "Dir::Etc::SourceList": apt / "sources.list", "Dir::Etc::SourceParts": apt / "none",
            "APT::Install-Recommends": 0, "APT::Sandbox::User": "root",
        }  # fmt: skip
        command = ["apt-get", "-qq", *(f"-o{key}={value}" for key, value in options.items())]
        subprocess.run([*command, "update"], check=True)
        subprocess.run([*command, "install", "--download-only", "-y", *packages], check=True)
        directory.mkdir(parents=True, exist_ok=True)
        for package in sorted((apt / "archives").glob("*.deb")):
            subprocess.run(["dpkg-deb", "-x", package, directory], check=True)
