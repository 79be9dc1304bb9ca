"""The Django app: add ``"ciphermq.django"`` to ``INSTALLED_APPS``.

It migrates the tables of Outbox and Inbox, empties them between tests, and has the command
``manage.py ciphermq_relay``.
"""
