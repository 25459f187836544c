"""A mock of the official Plone image's entry point."""

#: Like the image, the mock passes the options of `pack` only to a server's tool. It prints what it would run,
#: except that `run` calls the program in the variable ZCONSOLE.
ENTRY_POINT = """#!/bin/bash
set -e
case "$1,${ZEO_ADDRESS+zeo},${RELSTORAGE_DSN+relstorage}" in
  pack,zeo,*) echo zeopack "${@:2}" ;;
  pack,,relstorage) echo zodbpack "${@:2}" ;;
  pack,,) echo remove all history ;;
  run,*) ${ZCONSOLE-echo} run etc/zope.conf "${@:2}" ;;
  *) echo "$@" ;;
esac
"""
