"""The sessions of a server are in a dict."""

OrderedSet = dict
