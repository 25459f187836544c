"""The rows of `test_paths.py`: every way to give the product a path, which is written as PLACE.

A row runs in a directory with the database `db`, its `backup`, and its export in `earlier.fs` and `earlier`.
"""

import shlex
from typing import NamedTuple

import typer.main
from raftstorage.ops.arguments.help import format_placeholder
from raftstorage.ops.cli import app
from raftstorage.proto.settings.node_flags import FLAGS

DIRECTORIES = (
    "home",
    "home@link",
    "decoys",
    "mixed",
    "site",
    "blobstorage",
    "unmarked",
    "node",
    "backup",
    "store",
)
FILES = ("Data.fs", "Data.fs@link", "damaged.fs", "key", "text", "sqlite")
#: A node's directory is the proper input of a node, which changes its own files there.
NODE_DIRECTORIES = ("home", "home@link", "decoys", "site", "backup", "used node", "text")
#: The columns of a path that is only read, or whose code many commands share.
FEW = ("home", "text")


class Use(NamedTuple):
    """One use of a command's parameter. `section` is the content of the <filestorage> in the file `s.conf`."""

    command: str
    parameter: str
    arguments: str
    occupants: tuple[str, ...]
    section: str = ""


def _walk(group, prefix=""):
    for name, command in getattr(group, "commands", {}).items():
        yield prefix + name, command
        yield from _walk(command, f"{prefix}{name} ")


#: Each command's parameters that take a value, by their first flag or their name.
PARAMETERS = {
    name: {each.opts[0]: each for each in command.params if not getattr(each, "is_flag", False)}
    for name, command in _walk(typer.main.get_command(app))
}
#: Any other parameter needs a row. The argument `database` is passed on as --cluster.
_NOT_PATHS = """--beside --clients --cluster-domain --command --description --fullname --host --keep --namespace
--note --oid
--other-site --role --shared --site --source --steps --target --tid --time --user address client copy database
certificates fullname leaving name names new_name number path release settings tids"""
_NOT_PATH_PLACEHOLDERS = {"DURATION", "N", "NAME", "NAMES", "NUMBER", "SIZE", "TIME"}
_NODE_PATH_PLACEHOLDERS = {"PATH", "DIR", "FILE", "LOCATION", "SITE"}


def may_be_path(command, name):
    if command == "serve":
        return any(flag.name == name and flag.metavar in _NODE_PATH_PLACEHOLDERS for flag in FLAGS.values())
    placeholder = format_placeholder(PARAMETERS[command][name])
    return placeholder in ("PATH", "FILE") or not (
        name in _NOT_PATHS.split() or placeholder in _NOT_PATH_PLACEHOLDERS
    )


_DRILLS = [name for name in PARAMETERS if "--target" in PARAMETERS[name]]
#: The arguments that a command needs. No row uses a default address. ADDRESS has a free PORT on the loopback.
_ARGUMENTS = {
    **dict.fromkeys([f"backup {each}" for each in ("list", "make", "try", "verify")], "backup"),
    **dict.fromkeys(_DRILLS, "--target kubernetes:a/b --kubeconfig missing"),
    "backup adopt": "backup --yes", "backup prune": "backup --keep 0d", "backup keygen": "key",
    "blobs adopt": "store --yes", "blobs offload": "store --after 0 --min-size 1", "blobs verify": "store",
    "blobs repair": "store --backup backup", "browse": "--no-open", "certs issue": "shop --role writer",
    "certs kubernetes": "shop", "certs token": "shop --role reader", "certs withdraw": "shop", "clients end": "a",
    "confirm-time": "--backup backup --keep 1d", "database create": "a", "database drop": "a",
    "database quota": "a=1G", "database rename": "a b", "export": "new.fs --blob-dir fresh",
    "follow": "backup:backup --cluster embedded:new",
    "import": "earlier.fs --blob-dir earlier --cluster embedded:new",
    "mirror": "new.sqlite",
    "member add": "ADDRESS", "member demote": "2", "member leave": "ADDRESS", "member promote": "2",
    "member remove": "2", "member replace": "2 3", "recover": "--dry-run",
    "restore": "backup --cluster embedded:new",
    "revert": "0x0 --at 2020-01-01", "serve": "--dir db --listen ADDRESS", "shell": "--command pass",
    "show": "0x0",
    "undo": "0000000000000001", "unsubscribe": "a", "up": "--dir new --nodes 1 --port PORT",
}  # fmt: skip


def _use(command, parameter, occupants, value="PLACE", section=""):
    """Give the command its usual arguments, and `value` for the parameter. The last of two equal flags wins."""
    arguments = _ARGUMENTS.get(command, "")
    arguments = (
        f"{arguments} {parameter} {value}" if parameter[0] == "-" else f"{value} {arguments.partition(' ')[2]}"
    )
    if "--cluster" in PARAMETERS[command] and "--cluster" not in arguments:
        arguments += " --cluster embedded:db"
    return Use(command, parameter, arguments, occupants, section)


def _list_shared_uses():
    for command, parameters in PARAMETERS.items():
        for name in parameters:
            if name in ("--tls", "--site-tls", "--key-file", "--kubeconfig"):
                yield _use(command, name, FEW)
            elif name == "--cluster":
                yield _use(command, name, ("decoys", "used node"), "embedded:PLACE")
            elif name in ("--html", "--markdown", "--plot"):  # the user asks to overwrite a file, but no directory
                yield _use(command, name, ("home",))
            elif name in ("place", "location"):
                yield _use(
                    command,
                    name,
                    tuple(each for each in DIRECTORIES if (command, each) != ("backup prune", "backup")),
                )
            elif name == "--dir" and command.startswith("certs"):
                yield _use(command, name, ("home", "site", "project", "project@link", "text"))


def _list_transfer_uses():
    for command, name in (("import", "source"), ("export", "target")):
        yield _use(command, "--blob-dir", DIRECTORIES)
        yield _use(command, name, FILES)
        yield _use(command, name, FILES, "file://PLACE")
        yield _use(command, name, FILES, "s.conf", "path PLACE")
        yield _use(command, name, DIRECTORIES, "file://earlier.fs?blobstorage_dir=PLACE")
        for file in ("earlier.fs", "missing.fs"):
            yield _use(command, name, DIRECTORIES, "s.conf", f"path {file}\nblob-dir PLACE")
    yield _use("import", "source", FILES, "s.conf", "path PLACE\ncreate true")
    yield _use("import", "source", DIRECTORIES, "backup:backup?blob_dir=PLACE")
    yield _use("export", "target", DIRECTORIES, "s.conf", "path earlier.fs\nblob-dir PLACE\ncreate true")
    yield _use("export", "target", DIRECTORIES, "file://earlier.fs?create=1&blobstorage_dir=PLACE")
    for target in ("earlier.fs", "file://new.fs"):
        yield Use("export", "--blob-dir", f"{target} --blob-dir PLACE --cluster embedded:db", DIRECTORIES)


def _use_in_client(option, occupants, others="blob_dir=cache"):
    program = "root[0].open().close(); root[9] = type(root[0])(b'new'); transaction.commit()"
    uri = f"raftstorage+embedded://db?{others}&{option}=PLACE"
    return Use("shell", option, f"--cluster {uri} --command {shlex.quote(program)}", occupants)


USES = [
    *_list_shared_uses(),
    *_list_transfer_uses(),
    *(_use(command, "--dir", NODE_DIRECTORIES) for command in ("serve", "up", "recover")),
    *(_use(command, "--backup", FEW) for command in ("blobs repair", "confirm-time", "revert", "serve")),
    *(
        _use("serve", name, FEW)
        for name in ("--tokens", "--blob-store", "--config", "--backup-key-file", "--follow-tls")
    ),
    _use("serve", "--follow", FEW, "backup:PLACE"),
    _use("follow", "site", FEW, "backup:PLACE"),
    _use("up", "--blob-store", FEW),
    _use("drill soak", "--dir", FEW),
    _use("mirror", "target", (*FILES, "home")),
    _use("backup keygen", "file", FILES),
    _use("certs token", "--file", FILES),
    Use("restore", "--dir", "backup --dir PLACE", (*DIRECTORIES, "text")),
    Use("backup try", "TMPDIR", "backup --cluster embedded:db", ("decoys",)),
    _use_in_client("blob_dir", DIRECTORIES, "blob_cache_size=0"),
    _use_in_client("blob_dir", DIRECTORIES, "shared_blob_dir=true"),
    _use_in_client("cache_path", FILES),
    *(_use_in_client(option, FEW) for option in ("blob_store", "tls", "other_site_tls", "token_file")),
]
