"""What clients of CipherMQ 1.x need of a cluster beside what others do.

They can't tell a repeated message from a new one, and have no Inbox. So all servers recognise what
is published again, and an ack is confirmed when a crash of the server can't undo it.
"""
