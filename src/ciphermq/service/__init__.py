"""`Service`, which combines an Inbox, an Outbox, receipts, a relay and receivers.

``service`` has the public class, and ``handlers`` checks the handlers that the application has
defined. ``runner`` starts and watches the relay, and one ``calls.worker`` for each queue. A worker
calls its handler through ``calls.handler_calls``. To follow the steps of one such call, read
`HandlerCaller.call`. ``failure_policy`` decides whether a failing message is retried or rejected.
``database`` is the interface that ``sqlite`` and ``postgres`` implement.
"""
