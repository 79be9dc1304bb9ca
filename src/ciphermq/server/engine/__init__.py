"""Stores queues and delivers their messages, behind one interface (`interface`).

Another kind of queue storage implements `interface.py`. `clock.py` deals with clock jumps.
"""
