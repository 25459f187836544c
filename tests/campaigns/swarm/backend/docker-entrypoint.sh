#!/bin/bash
# A mock of the image's entry point. Like the image, it uses zope.conf unless RELSTORAGE_DSN is set, and drops root.
set -e
config=zope.conf
[[ ! -v RELSTORAGE_DSN ]] || config=relstorage.conf
python="setpriv --reuid plone --regid plone --clear-groups /app/bin/python"
[[ $1 != create-site ]] || set -- run create_site.py
[[ $1 != run ]] || exec $python -c 'from Zope2.utilities.zconsole import main; main()' run etc/$config "${@:2}"
exec $python -c 'from Zope2.Startup.serve import main; main()' etc/zope.ini config_file=$config
