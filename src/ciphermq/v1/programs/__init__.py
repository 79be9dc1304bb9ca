"""The sender and the receiver of CipherMQ 1.x, with its configuration files.

They speak the text protocol to servers of either version. The console's lines, the file of received
messages and the dialects are exactly those of 1.x. Its faults are not: no message is printed twice,
or acknowledged before it is on disk, a server's certificate is always verified, and a changed key
is reported.
"""
