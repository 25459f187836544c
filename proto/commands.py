"""Builds the commands that messages advise.

The rule: a printed command that changes a cluster has --cluster. Without that option, it would act on the cluster
in RAFTSTORAGE_URI. The value is the address that the user gave or, if the code cannot know it, a placeholder.
"""

from __future__ import annotations

from raftstorage.proto.util.text import quote_argument

#: The value of --cluster if the user's address is unknown. A command refuses it.
ANY_ADDRESS = "HOST:PORT"


def format_command(command: str, *arguments: str, cluster: str = ANY_ADDRESS) -> str:
    """Return a command for a shell. `command` has the subcommand and its options, and `arguments` are quoted."""
    option = ["--cluster", quote_argument(cluster)]
    quoted = [quote_argument(each) for each in arguments]
    if any(each.startswith("-") for each in arguments):  # a subscriber's name is cut off at any character
        return " ".join(["raftstorage", command, *option, "--", *quoted])
    return " ".join(["raftstorage", command, *quoted, *option])
