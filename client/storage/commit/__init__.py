"""The commit path of a storage: two-phase commit, reservations and bulk restores."""
