"""`Service`: Inbox, Outbox, receipts, relay and receivers, assembled with every protection on.

``service`` is the public face, and ``handlers`` and ``payloads`` check what the application has
defined. ``runner`` starts and watches the parts: the relay, and a ``worker`` for each queue, which
makes ``attempts``. A failing message's ``history`` decides on its ``settlements``. ``database``
hides whether they all use ``sqlite`` or ``postgres``.
"""
