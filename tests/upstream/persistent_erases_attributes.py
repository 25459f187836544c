"""persistent 6.9 on CPython 3.14: collecting the `__dict__` from before a ghosting erases the reloaded attributes.

Needs only ZODB. Prints what it saw, and exits with status 1 while the fault exists.
"""

import gc
import sys

import persistent
import transaction
import ZODB


class Account(persistent.Persistent):
    balance = 0


connection = ZODB.connection(None)
connection.root.account = account = Account()
account.balance = 1000
transaction.commit()
cycle = [vars(account)]  # as a frame in a traceback holds it
cycle.append(cycle)
account._p_invalidate()
account._p_activate()
del cycle
gc.collect()
print("balance:", account.balance)
sys.exit(account.balance != 1000)
