"""Keys, certificates and sealing: all that the end-to-end guarantees rest on."""
