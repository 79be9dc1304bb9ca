"""The cluster's support for clients of CipherMQ 1.x. It is loaded only with the extension for 1.x.

Clients of 1.x can't detect a duplicate, and have no Inbox. So all servers deduplicate their
publishes together, and an ack is confirmed only when a crash of the server can't undo it.
"""
