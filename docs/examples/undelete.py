"""Recovers a deleted Plone page or folder, and keeps all later edits. The site can keep running.

    zconsole run instance/etc/zope.conf undelete.py /Plone/news/reports [--commit]

This file only starts the recovery of the installed RaftStorage. `--help` lists the options.
"""

import inspect
import sys

from raftstorage.ops.plone.command import main

if __name__ == "__main__":
    # zconsole and buildout's `bin/instance run` put different arguments before the script's name.
    script_position = sys.argv.index(inspect.getfile(lambda: None))
    main(globals()["app"], sys.argv[script_position + 1 :])
