"""Only `proto/util/presence.py` decides that a path is absent, because `Path` hides errors on Python 3.14."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
#: A variable named `entry` is a result of listing its directory.
HIDING_CALL = re.compile(
    r"(?<!\bentry)\.(exists|is_dir|is_file|is_socket)\(\)|\bPath\.(exists|is_dir|is_file|is_socket)\b"
    r"|os\.path\.(l?exists|isdir|isfile)\b"
)
#: The modules that may hide an error, and why.
EXCEPTIONS = {
    "node/embedded/named_databases.py": "only refuses a likely mistake, and opening the path reports the error",
    "proto/generate.py": "only decides whether to write generated code again",
}


def test_no_module_takes_an_error_for_an_absent_path():
    found = {
        str(path.relative_to(ROOT))
        for package in ("client", "node", "ops", "proto")
        for path in (ROOT / package).rglob("*.py")
        if HIDING_CALL.search(path.read_text())
    }
    assert found == EXCEPTIONS.keys()
