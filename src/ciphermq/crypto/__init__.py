"""Keys, certificates and sealing: the code on which the end-to-end guarantees depend."""
