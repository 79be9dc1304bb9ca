"""Replacements for the sender and receiver programs of CipherMQ 1.x, which read its configuration.

They speak the text protocol to a server of 1.x or of 2.x. Their console lines, their file of
received messages and their encryption are exactly as in 1.x. But they don't share the faults of
1.x: no message is printed twice or acknowledged before it is on disk, the server's certificate is
always verified, and a changed key is reported.

`opening.py` decides which messages the receiver accepts, and `refused.py` keeps the others.
`renewal.py` renews the programs' certificates.
"""
