"""`Service`, which combines an Inbox, an Outbox, receipts, a relay and receivers.

``service`` has the public class, and ``handlers`` checks the handlers that the application has
defined. ``runner`` starts and watches the relay, and one ``calls.worker`` for each queue. A worker
calls its handler through ``calls.handler_calls``. To follow the steps of one such call, read
`HandlerCaller.call`. ``failure_policy`` decides whether a failing message is retried or rejected.
``database`` is the interface that ``sqlite`` and ``postgres`` implement.

`choice.py` chooses a service's database. `outages.py` decides whether a service waits or exits
after an error, and `topology.py` declares lost queues again. `second_database.py` holds back a new
database beside another database's workers, and `token_watch.py` checks a token.
"""
