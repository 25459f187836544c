"""`unsubscribe` selects only the subscribers that its argument means. A pack may then remove what they need."""

import pytest
from raftstorage.ops.backups.subscribers import (
    BACKUP_ID_CHARACTERS,
    MAX_NAME_CHARACTERS,
    Subscriber,
    select_subscribers,
    subscriber_location,
)
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.sites import SITE_SUBSCRIBER_PREFIX

LONG = f"s3://bucket/{'x' * MAX_NAME_CHARACTERS}"
DIRECTORY = f"databases/{'a' * 32}"
SUBSCRIBERS = {
    "set": Subscriber("host", "s3://set 11111111"),
    "set/shop": Subscriber("host/shop", f"s3://set/{DIRECTORY} 22222222"),
    "set2": Subscriber("host", "s3://set2 33333333"),
    "lost": Subscriber("host", "s3://reused 44444444"),
    "new": Subscriber("host", "s3://reused 55555555"),
    "set2 marker": Subscriber("host", "s3://set2 rejected"),
    "marker": Subscriber("host", "s3://refused rejected"),
    "reused marker": Subscriber("host", "s3://reused rejected"),
    "site": Subscriber("host", "secondary"),
    "site/shop": Subscriber("host/shop", "secondary"),
    "long": Subscriber("host", f"{subscriber_location(LONG)} 66666666"),
    "long/shop": Subscriber("host/shop", f"{subscriber_location(f'{LONG}/{DIRECTORY}')} 77777777"),
}


@pytest.mark.parametrize(
    ("wanted", "selected", "related"),
    [
        ("s3://set", ["set", "set/shop"], []),
        ("s3://set/", ["set", "set/shop"], []),
        (f"s3://set/{DIRECTORY}", ["set/shop"], []),
        ("s3://set 11111111", ["set"], ["set/shop"]),
        (f"s3://set/{DIRECTORY} 22222222", ["set/shop"], []),
        ("s3://reused 44444444", ["lost"], []),
        ("s3://set2", ["set2", "set2 marker"], []),
        ("s3://set2 rejected", ["set2 marker"], []),
        ("s3://refused", ["marker"], []),
        ("secondary", ["site"], ["site/shop"]),
        (LONG, ["long", "long/shop"], []),
    ],
)
def test_a_name_selects_one_subscriber_and_a_location_selects_a_set(wanted, selected, related):
    expected = [SUBSCRIBERS[key] for key in selected], [SUBSCRIBERS[key] for key in related]
    assert select_subscribers(list(SUBSCRIBERS.values()), wanted, "host") == expected


@pytest.mark.parametrize(("wanted", "problem"), [("s3://reused", "several backups"), ("s3://se", "no subscriber")])
def test_an_ambiguous_or_unknown_location_selects_nothing(wanted, problem):
    with pytest.raises(CommandError, match=f"{problem}.*'secondary', 'secondary' in host/shop"):
        select_subscribers(list(SUBSCRIBERS.values()), wanted, "host")


def test_a_repeated_command_does_not_select_the_site_of_another_database():
    name = f"{SITE_SUBSCRIBER_PREFIX}1"
    with pytest.raises(CommandError, match="no subscriber"):
        select_subscribers([Subscriber("host/shop", name)], name, "host")


def test_a_long_location_leaves_room_for_the_id():
    assert len(subscriber_location(LONG)) + len(" ") + BACKUP_ID_CHARACTERS == MAX_NAME_CHARACTERS
