"""The methods of ZODB and `transaction` that the client replaces. `table.py` lists and installs them."""
