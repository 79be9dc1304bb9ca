"""`Service`: Inbox, Outbox, receipts, relay and receivers, assembled with every protection on.

``service`` has the public class, and ``handlers`` checks what the application has defined.
``runner`` starts and watches the parts: the relay, and a ``worker`` for each queue, which makes the
``handler_calls``. ``HandlerCaller.call`` shows a whole call. ``attempt_counts`` decides whether a
failing message is retried or rejected. ``database`` is the interface behind which ``sqlite`` and
``postgres`` differ.
"""
