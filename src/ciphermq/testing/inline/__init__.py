"""`InlineBroker`, which runs services directly in a test.

The test needs no real broker, no identity and no background thread.
"""
