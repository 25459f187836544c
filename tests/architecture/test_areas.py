"""The map from the product's files to their nearest tests is complete, and names nothing that is gone."""

from __future__ import annotations

from tests.mutation.areas import AREAS, ROOT, find_group, list_product_files

GROUPS = [group for area in AREAS for group in area.groups]


def test_every_file_of_the_product_is_in_an_area() -> None:
    missing = [file for file in list_product_files() if find_group(file) is None]
    assert missing == [], "add these files to tests/mutation/areas.py"


def test_every_group_has_tests() -> None:
    assert all(area.groups for area in AREAS)
    assert [group.file_patterns for group in GROUPS if not group.test_files] == []


def test_every_pattern_names_a_file_that_no_earlier_group_has() -> None:
    unused = []
    for group in GROUPS:
        for pattern in group.file_patterns:
            paths = [*ROOT.glob(pattern), *ROOT.glob(f"{pattern}.py"), *(ROOT / pattern).rglob("*")]
            files = (path for path in paths if path.is_file() and path.suffix != ".pyc")
            if not any(find_group(str(path.relative_to(ROOT))) is group for path in files):
                unused.append(pattern)
    assert unused == [], "correct these patterns in tests/mutation/areas.py"
