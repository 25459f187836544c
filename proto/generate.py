"""Regenerate the committed protobuf code: `python -m raftstorage.proto.generate [--check | --freeze]`.

`--check` changes nothing, and exits with status 1 if a committed file is stale. `--freeze` also rewrites the
frozen descriptor; use it only after adding or renaming fields.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
SOURCES = ("raft.proto", "storage.proto", "admin.proto")
FROZEN = HERE / "frozen.binpb"

#: The statements with which generated code refuses a protobuf or grpcio that is older than the generator. They
#: would make applications upgrade both whenever we upgrade grpcio-tools. The remaining code needs only the
#: versions that pyproject.toml declares, and `tests/lowest/run` runs it with those.
_VERSION_CHECKS = re.compile(
    rb"^from google\.protobuf import runtime_version .*?\n"
    rb"|^_runtime_version\.ValidateProtobufRuntimeVersion\(.*?^\)\n"
    rb"|^\nGRPC_GENERATED_VERSION = .*?^    \)\n",
    re.MULTILINE | re.DOTALL,
)


def _protoc(out: Path, *arguments: str) -> None:
    from grpc_tools import protoc

    builtin_protos = Path(protoc.__file__).with_name("_proto")
    command = ["protoc", f"-Iraftstorage/proto={HERE}", f"-I{builtin_protos}", *arguments]
    if protoc.main([*command, *(f"raftstorage/proto/{name}" for name in SOURCES)]) != 0:
        raise SystemExit(f"protoc failed in {out}")


def generate(out: Path) -> dict[str, bytes]:
    """Run protoc into the empty directory `out`, and return the content of each generated file by name."""
    _protoc(out, f"--python_out={out}", f"--pyi_out={out}", f"--grpc_python_out={out}")
    paths = sorted((out / "raftstorage/proto").iterdir())
    return {path.name: _VERSION_CHECKS.sub(b"", path.read_bytes()) for path in paths}


def descriptor() -> bytes:
    """Return the serialized FileDescriptorSet of the current sources, without comments."""
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory) / "set.binpb"
        _protoc(Path(directory), f"--descriptor_set_out={target}")
        return target.read_bytes()


def main() -> int:
    parser = argparse.ArgumentParser(description="Regenerate the protobuf code.")
    parser.add_argument("--check", action="store_true", help="only check whether the committed code is up to date")
    parser.add_argument("--freeze", action="store_true", help="also rewrite the frozen descriptor")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        files = generate(Path(directory))
    stale = [
        name for name, data in files.items() if not (HERE / name).exists() or (HERE / name).read_bytes() != data
    ]
    if options.check:
        for name in stale:
            sys.stderr.write(f"stale: proto/{name}; run python -m raftstorage.proto.generate\n")
        return 1 if stale else 0
    for name in stale:
        (HERE / name).write_bytes(files[name])
    if options.freeze:
        FROZEN.write_bytes(descriptor())
    return 0


if __name__ == "__main__":
    sys.exit(main())
