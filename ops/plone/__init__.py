"""Code that runs inside Plone. Plone is not a dependency, so no other package may import these modules.

`uploads` is a Paste filter. The other modules recover deleted content: `docs/examples/undelete.py` starts
`command.main`. A recovery has three stages:

1. `selection` chooses the item and its snapshot, with the searches of `history`.
2. `leftovers` removes what cannot be copied from that snapshot, in memory only.
3. `recovery` copies the rest into the live site, and `access` decides and reports who may see it.

`python -m tests.campaigns.plone.recovery` tests the recovery on a real site.
"""
