"""`Service`: Inbox, Outbox, receipts, relay and receivers, assembled with every protection on.

``service`` is the public face, and ``handlers`` checks what the application has defined. ``runner``
starts and watches the parts: the relay, and a ``worker`` for each queue, which makes the
``handler_calls``. ``HandlerCaller.call`` shows a whole call. A failing message's ``attempt_counts``
decide on its ``settlements``.
``database`` hides whether they all use ``sqlite`` or ``postgres``.
"""
