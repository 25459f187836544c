"""A Zope site serves its images before, during and after offloading."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.campaigns.tier.setting import content, setting
from tests.support.zope_site import Zope


def zope(images: int = 100, directory: Path = Path("/var/tmp")) -> None:  # noqa: S108
    """Upload images to a Zope site, and compare what it serves while the images are offloaded."""
    pictures = {
        f"picture-{number}": content(number, 100_000 + number * 370_003 % 3_000_000) for number in range(images)
    }
    with setting(directory) as s, ThreadPoolExecutor(1) as pool:
        site = Zope(s.directory / "zope", s.start_cluster().addresses)
        s.callback(site.kill)
        site.start()
        for name, data in pictures.items():
            site.manager.upload("@@add_picture", {"id": name}, data)

        def serves_all() -> bool:
            for path in (site.home / "var" / "blobs").rglob("*.blob"):  # make Zope download every image again
                path.unlink()
            return all(site.visitor.get(name).body == data for name, data in pictures.items())

        s.check(serves_all(), f"Zope serves {images} images before offloading")
        offloading, rounds = pool.submit(s.blobs, "offload", "--after", "0"), [serves_all()]
        while not offloading.done():
            rounds.append(serves_all())
        moved = offloading.result()["blobs"]
        s.check(all(rounds) and moved == images, f"it serves them {len(rounds)} times while {moved} are offloaded")
        s.check(serves_all() and not site.faults(), "it serves them afterwards, and has logged no error")
