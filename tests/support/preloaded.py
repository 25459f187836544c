"""Modules that the fork server preloads for nodes and commands. Only the fork server imports this module.

Imports and command-line parsers take longer than most commands, so they are prepared here once. The heap is then
frozen, so that garbage collection in a forked child does not touch and copy its pages.
"""

import functools
import gc
import importlib
import io
from contextlib import suppress

import raftstorage.node.main
import typer.main
from raftstorage.ops.cli import app
from rich.console import Console

#: Modules that nodes and commands import only when they run.
LAZY_MODULES = (
    "encodings.idna",
    "uvloop",
    "ZODB.DB",
    "ZODB.FileStorage",
    "raftstorage.ops.backups.job",
    "raftstorage.ops.backups.restore",
    "raftstorage.client.backup.storage",
    "raftstorage.client.objects.database",
    "raftstorage.ops.sites.promote",
    "raftstorage.ops.sites.replicator",
    "raftstorage.client.storage.storage",
    "raftstorage.node.embedded.node",
    "raftstorage.ops.inspection.log",
    "raftstorage.ops.inspection.show",
    "raftstorage.ops.transfer.exporter",
    "raftstorage.ops.transfer.importer",
    "raftstorage.ops.transfer.opening",
    "raftstorage.client.memory.storage",
    "raftstorage.ops.backups.cluster_restore",
    "raftstorage.ops.backups.set_job",
    "raftstorage.ops.commands.backup_all",
    "raftstorage.ops.commands.restore_in_place",
    "grpc._channel",
)
#: The same for TLS and encrypted backups, which need an extra that an environment may lack.
CRYPTOGRAPHY_MODULES = (
    "cryptography.x509",
    "raftstorage.client.backup.encryption",
    "raftstorage.ops.certificates.authority",
)


def prepare_parser(command):
    """Build the validators of a command and its subcommands, which typer otherwise builds on first use."""
    for parameter in command.params:
        if hasattr(parameter, "get_runtime_param"):  # older releases of typer have no validators
            parameter.get_runtime_param()
    for subcommand in getattr(command, "commands", {}).values():
        prepare_parser(subcommand)


for name in LAZY_MODULES:
    importlib.import_module(name)
with suppress(ImportError):
    for name in CRYPTOGRAPHY_MODULES:
        importlib.import_module(name)
typer.main.get_params_from_function = functools.cache(typer.main.get_params_from_function)
typer.main.get_command = functools.cache(typer.main.get_command)
raftstorage.node.main.node_command = functools.cache(raftstorage.node.main.node_command)
prepare_parser(typer.main.get_command(app))
prepare_parser(raftstorage.node.main.node_command())
Console(file=io.StringIO()).print(":x: compiles the regular expressions, and loads the emoji")
gc.collect()
gc.freeze()
