"""The Django app: add ``"ciphermq.django"`` to ``INSTALLED_APPS``.

It migrates the tables of Outbox, Inbox and `Service`, empties them between tests, and has the
commands ``manage.py ciphermq_run`` and ``manage.py ciphermq_relay``.
"""
