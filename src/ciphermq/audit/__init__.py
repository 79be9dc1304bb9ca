"""The audit trail: a tamper-evident record of who did what to a broker or proxy.

`entries` defines the format, `trail` writes a trail, and `verify` checks a trail. A broker tells
each client the number and hash of its trail's last entry, which are called the trail's *head*. The
module `heads` stores them on the client, as evidence against a later rewrite.
"""
