"""CPU time of the object layer: editing members in one transaction, bulk loads, and small commits.

    python -m tests.bench.edits [--members 20000] [--location memory:] [CASE ...]

The script uses only the public API, so it also runs with an earlier release.
"""

from __future__ import annotations

import argparse
import gc
import tempfile
import time

import raftstorage.client
from persistent import Persistent
from raftstorage.client.collections import Collection

SMALL_COMMITS = 2000


class Product(Persistent):
    def __init__(self, code):
        self.code, self.price = code, 0


def load_members(db, count):
    with db.transaction() as connection:
        connection.root.products = Collection(Product, key="code", indexes=["price"])
        connection.root.products.update(map(Product, range(count)))


def load_objects(db, count):
    with db.transaction() as connection:
        connection.root.objects = Product([Product(code) for code in range(count)])


def edit(select):
    def run(db, count):
        with db.transaction() as connection:
            for product in select(connection.root.products, range(count)):
                product.price += 1

    return run


def get_or_add(products, code):
    return products.get(code) or products.add(Product(code))


def commit_objects(db, count):
    db.run(lambda connection: setattr(connection.root, "single", Product(0)))
    for _ in range(SMALL_COMMITS):
        with db.transaction() as connection:
            connection.root.single.price += 1


def commit_members(db, count):
    for code in range(SMALL_COMMITS):
        with db.transaction() as connection:
            connection.root.products[code % count].price += 1


CASES = {
    "load-members": load_members,
    "load-objects": load_objects,
    "edit-in-loop": edit(lambda products, codes: products),
    "edit-by-key": edit(lambda products, codes: (products[code] for code in codes)),
    "edit-by-find": edit(lambda products, codes: (products.find(code=code).one() for code in codes)),
    "edit-or-add": edit(lambda products, codes: (get_or_add(products, code * (-1) ** code) for code in codes)),
    "commit-objects": commit_objects,
    "commit-members": commit_members,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=20_000)
    parser.add_argument("--location", help="default: an embedded database in a temporary directory")
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        raftstorage.client.open(options.location or f"embedded:{directory}/db") as db,
    ):
        for name in dict.fromkeys(["load-members", *options.cases]):
            db.run(lambda connection: connection.cache.minimize())
            gc.collect()
            began = time.process_time()
            CASES[name](db, options.members)
            print(f"{name:15} {time.process_time() - began:7.3f} s")


if __name__ == "__main__":
    main()
