"""The client library: connecting, sending and receiving, and the Inbox and the Outbox."""
