"""Command line of the reference generator."""

import argparse
import sys

from docs.generate import COMMAND, find_stale_pages

parser = argparse.ArgumentParser(prog=COMMAND, description="Regenerate the reference pages in docs/reference.")
parser.add_argument("--check", action="store_true", help="write nothing; exit with status 1 if a page is stale")
is_check = parser.parse_args().check
stale = find_stale_pages()
if is_check and stale:
    sys.exit(f"stale reference pages: {', '.join(path.name for path in stale)}. Run `{COMMAND}`")
for path, text in stale.items():
    path.write_text(text, encoding="utf-8", newline="\n")
    sys.stdout.write(f"updated {path.name}\n")
