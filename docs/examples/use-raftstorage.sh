#!/bin/sh
# Makes a generated Plone instance take its database from RAFTSTORAGE_URI, and adds the reservation filter.
# Usage: sh use-raftstorage.sh INSTANCE_DIRECTORY
set -eu
cd "$1"
storage='%include package:raftstorage.client:zope.conf'
filter='egg:raftstorage#reservations'

# edit FILE TEXT SCRIPT: runs a sed script, unless FILE already contains TEXT. Fails if TEXT is missing afterwards.
edit() {
    grep -qF "$2" "$1" || sed -i.orig "$3" "$1"
    grep -qF "$2" "$1" || { echo "cannot add '$2' to $PWD/$1, which has an unknown layout: add it by hand" >&2; exit 1; }
}

edit etc/zope.conf "$storage" '/<zodb_db main>/,/<\/zodb_db>/{
/<blobstorage>/,/<\/blobstorage>/d
/<filestorage>/,/<\/filestorage>/d
/<zeoclient>/,/<\/zeoclient>/d
/<clientstorage>/,/<\/clientstorage>/d
/<relstorage>/,/<\/relstorage>/d
/<zodb_db main>/a\
%define BLOBCACHE '"$PWD"'/var/blobcache\
'"$storage"'
}'

if sed -n '/<zodb_db main>/,/<\/zodb_db>/p' etc/zope.conf | grep -v zodb_db | grep '^[[:space:]]*<' >&2; then
    echo "the section above remains in $PWD/etc/zope.conf: remove it, or move the %include line into it if it is a wrapper" >&2
    exit 1
fi

edit etc/zope.ini "$filter" "s/^\( *\)zope\$/\1$filter\\
&/"

# The official images use zope.conf only if none of these variables is set.
if [ -f docker-entrypoint.sh ]; then
    edit docker-entrypoint.sh RAFTSTORAGE_URI '1a\
if [[ -v RAFTSTORAGE_URI ]]; then unset ZEO_ADDRESS RELSTORAGE_DSN ZODB_PGJSONB_DSN; fi'
fi
