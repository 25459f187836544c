"""What the commands that read or write backups share: --key-file, and the exit status after damage."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, ParamSpec

import typer
from raftstorage.client.backup.damage import collect_damage
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.stores.interface import BACKUP_KEY_VARIABLE

P = ParamSpec("P")

_KeyFileOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        envvar=BACKUP_KEY_VARIABLE,
        readable=False,  # the file matters only if the command opens a backup
        help="The key of an encrypted backup, from `raftstorage backup keygen`.",
    ),
]


def with_key_file(command: Callable[P, None]) -> Callable[P, None]:
    """Add --key-file to a command function. Put this decorator below `cli_command`.

    A command that has skipped a damaged file of a backup finishes its work, and then exits with status 1.
    """

    @wraps(command)
    def keyed(*args: P.args, **kwargs: P.kwargs) -> None:
        if (key_file := kwargs.pop("key_file", None)) is not None:
            # Use the environment, so that every backup that the command opens gets the key.
            os.environ[BACKUP_KEY_VARIABLE] = str(key_file)
        with collect_damage() as problems:
            command(*args, **kwargs)
        if problems:
            raise CommandError(
                f"the command has finished, but had to skip a file of the backup: {min(problems)}. "
                "`raftstorage backup verify` lists all damaged files"
            )

    signature = inspect.signature(command, eval_str=True)
    option = inspect.Parameter("key_file", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=_KeyFileOption)
    wrapper: Any = keyed
    wrapper.__signature__ = signature.replace(parameters=[*signature.parameters.values(), option])
    wrapper.__annotations__ = {**command.__annotations__, "key_file": _KeyFileOption}
    return keyed
