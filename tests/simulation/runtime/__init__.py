"""What the product runs on in a simulation: time, event loops, threads, network and disk.

No library does this for us. simloop needs Python 3.12, and we support 3.11. An event loop with
virtual time would be the smaller part anyway: the journal, the catalog and the Outbox have threads
that block, and a crash must stop one process without running its `finally` blocks. Threads are
greenlets, from the library of that name.
"""
