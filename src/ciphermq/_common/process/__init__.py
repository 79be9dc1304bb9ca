"""Handles forks, signals, threads and debuggers, each of which affects the whole process.

`process_mark.py`, `forking.py` and `uwsgi.py` decide what a forked child may use. `greenlets.py`
deals with gevent and eventlet.
"""
