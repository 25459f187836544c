"""Saves base images that lack a backup's latest transactions, as a week-old image does.

python -m tests.support.images LOCATION SHARE
"""

from __future__ import annotations

import sys

from raftstorage.ops.admin.databases import Outcome
from raftstorage.ops.backups.image_build import ImageBuilder


class EarlierImageBuilder(ImageBuilder):
    """Leaves out the last `share` of the time between the first and the last transaction of each database."""

    def __init__(self, location: str, share: float) -> None:
        super().__init__(location)
        self._share = share

    def _select_sources(self):
        sources = []
        for source in super()._select_sources():
            first, last = map(int.from_bytes, source.archive.spans()[-1][:2])
            point = (last - int((last - first) * self._share)).to_bytes(8)
            sources.append(source._replace(point=max(point, source.archive.manifest.ranges()[-1][0])))
        return sources


def save_earlier_image(location: str, share: float) -> None:
    with EarlierImageBuilder(location, share) as builder:
        outcome = builder.save(Outcome({}, ""))
    assert outcome.fields["image"]["saved"], outcome.text


if __name__ == "__main__":
    save_earlier_image(sys.argv[1], float(sys.argv[2]))
