"""Calls the handlers of `Receiver.run`, and turns each call's outcome into a settlement."""
