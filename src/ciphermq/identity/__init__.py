"""An identity: a client's certificate, its private keys, and what it trusts.

`directory.py` has an identity's files, also those of a read-only identity with a state directory.
`variable.py` loads an identity from a variable. `scheduled_keys.py` has the sealing keys that
rotate by a schedule, and `replaced_keys.py` decides what a copy does once its certificate key is
replaced. `group_changes.py` makes the decisions of a group's owner.
"""
