"""The migrations of the tables of Outbox and Inbox."""
