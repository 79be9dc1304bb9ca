"""Handles forks, signals, threads and debuggers, each of which affects the whole process.

`process_mark.py` and `forking.py` decide what a forked child may use, and `uwsgi.py` whether a
thread may start before a fork. `greenlets.py` deals with gevent and eventlet.
"""
